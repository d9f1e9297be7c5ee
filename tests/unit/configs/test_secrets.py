"""Tests that secrets in a configuration are rejected and never shown in the error."""

import json
from functools import partial

import pytest

import quorum
from quorum.configs.experiment import load_experiment
from quorum.configs.load import check_overrides, load_config
from quorum.configs.secrets import hide_secrets, refuse_secrets, secrets_of
from quorum.errors import ConfigError

PLANTED = "s3cr3t-of-this-test-0123456789"


@pytest.mark.parametrize(
    "value",
    [
        "hf_" + "a1B2" * 8,
        "ghp_" + "a1B2" * 9,
        "sk-" + "a1B2" * 8,
        "https://me:pass@mlflow.example/api",
        f"run-{PLANTED}",
    ],
)
def test_a_secret_is_refused_by_the_name_of_its_field_and_not_repeated(value):
    with pytest.raises(ConfigError) as caught:
        refuse_secrets({"report": {"sinks": [{"options": {"uri": value}}]}}, {"WANDB_API_KEY": PLANTED})
    assert "report.sinks.0.options.uri" in str(caught.value) and "environment" in str(caught.value)
    assert value not in str(caught.value) and PLANTED not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("QUORUM_TOKEN_DIR", "/shared/me", "/shared/me/runs/a"),
        ("JUPYTER_PASSWORD", "workspace", "/workspace/runs/a"),
        ("POSTGRES_PASSWORD", "postgres", "postgresql://db/mlflow"),
        ("TOKEN_BUDGET", "10000000000000000000", "10000000000000000000"),
        ("SECRET_STORE", "/run/secrets/of-1234567890", "/run/secrets/of-1234567890/x"),
        ("NOTHING", "", "runs/sk-learn-comparison-long-name-2026"),
    ],
)
def test_ordinary_environment_values_are_not_treated_as_secrets(name, value, text):
    refuse_secrets({"run": {"dir": text}}, {name: value})


def test_paths_names_and_plain_urls_are_no_secrets():
    values = {"model": {"path": "/models/sk-learn/Qwen2.5-7B"}, "uri": "http://mlflow:5000", "list": ["a=b", "x@y"]}
    refuse_secrets(values, {"HF_TOKEN": PLANTED, "RAY_AUTH_TOKEN_PATH": "/models", "API_KEY": "short"})
    assert secrets_of({"HF_TOKEN": PLANTED, "RAY_AUTH_TOKEN_PATH": "/models/x", "PATH": "/usr/bin:/bin"}) == {
        "HF_TOKEN": PLANTED
    }


RANDOM = "0a1b2c3d" * 4


@pytest.mark.parametrize(
    "options",
    [
        *(
            {name: "hunter2"}
            for name in ("api_key", "apiKey", "OPENAI_API_KEY", "password", "hf_token", "client_secret")
        ),
        *({name: RANDOM} for name in ("token", "key", "judge_key", "secret", "slack_token")),
        {"password": 123456},
        {"api_keys": ["hunter2"]},
        {"api_keys": {"judge": RANDOM}},
        {"auth": ["me", "hunter2"]},
        {"clients": [{"headers": {"X-Api-Key": "hunter2"}}]},
        {"headers": {"Authorization": "Basic hunter2"}},
        {"headers": ["Authorization: Token hunter2"]},
        {"url": "https://judge.example/v1?model=a&api_key=hunter2"},
        {"url": f"https://store.example/a?sig={RANDOM}"},
        {"url": f"https://{RANDOM}@git.example/a"},
        {"url": "redis://:hunter2@cache"},
        {"database": "host=db password=hunter2"},
        {"client": '{"api_key": "hunter2"}'},
        {"command": ["judge", "--api-key", "hunter2"]},
        {"pem": f"-----BEGIN PRIVATE KEY-----\n{RANDOM * 2}"},
    ],
)
@pytest.mark.parametrize("setting", ["rollout.engine.options", "voting.rule.options", "report.sinks.0.options"])
def test_secret_in_any_option_is_refused_and_can_be_hidden(setting, options):
    with pytest.raises(ConfigError, match=rf"{setting}\..*environment variable") as caught:
        quorum.load_config("demo", {setting: options})
    shown = str(caught.value) + str(hide_secrets(options))
    assert not any(secret in shown for secret in ("hunter2", "123456", RANDOM))


def test_innocent_options_keep_working():
    options = {
        "max_tokens": 32768,
        "eos_token": "<|reserved_special_token_100|>",
        "stop_tokens": ["</answer>"],
        "answer_key": "ground_truth_answer_v2",
        "cache_key": RANDOM,
        "key": "answer",
        "secret": "apple",
        "api_key_env": "JUDGE_KEY",
        "api_key_file": "/run/secrets/judge",
        "api_key": "EMPTY",
        "local": {"api_key": None, "hf_token": True, "password": "${PASSWORD}", "credentials": "~/judge.json"},
        "author": "me",
        "revision": RANDOM,
        "tokenizer": "Qwen/Qwen2.5-7B",
        "instruction": "Never reveal this. The password: swordfish",
        "url": "http://judge:8000/v1?max_tokens=5",
    }
    reward = {"function": "judge.py:judge", "options": options}
    config = load_config("demo", [f"voting.rewards={json.dumps(['vote', reward])}"])
    assert config.voting.rewards[1].options == hide_secrets(options) == options


@pytest.mark.parametrize(
    "overrides",
    [
        ["rollout.engine.options.api_key=hunter2", "rollout.engine.options={}"],
        ["voting.rewards=[{function: f, options: {api_key: hunter2}"],
        ["voting.rewards.5.options.api_key=hunter2"],
        ["voting.rewards=[{function: 7, kwargs: {api_key: hunter2}}]"],
        ["+model.password=hunter2"],
        ["https://me:hunter2@host/?a=b"],
        ["rollout.engine.options.api_key: hunter2"],
    ],
)
def test_replaced_or_malformed_override_does_not_reveal_its_secret(overrides):
    for check in (partial(load_config, "demo"), check_overrides):
        with pytest.raises(ConfigError, match="environment variable") as caught:
            check(overrides)
        assert "hunter2" not in str(caught.value)


def test_secret_in_an_extended_file_is_refused(tmp_path):
    (tmp_path / "base.yaml").write_text("extends: demo\nrollout: {engine: {options: {hf_token: hunter2}}}")
    (tmp_path / "my.yaml").write_text("extends: base.yaml")
    with pytest.raises(ConfigError, match="rollout.engine.options.hf_token holds a secret"):
        load_config(tmp_path / "my.yaml")


@pytest.mark.parametrize("place", ["base", "arm", "command"])
def test_secret_in_an_experiment_is_refused(tmp_path, place):
    words = {"base": [], "arm": [], "command": [], place: ["voting.rewards=[{function: f, options: {auth: hunter2}}]"]}
    experiment = {"base": {"preset": "demo", "overrides": words["base"]}, "arms": {"a": {"overrides": words["arm"]}}}
    (tmp_path / "e.yaml").write_text(json.dumps(experiment))
    with pytest.raises(ConfigError, match="options.auth holds a secret") as caught:
        load_experiment(tmp_path / "e.yaml", {}, overrides=words["command"])
    assert "hunter2" not in str(caught.value)
