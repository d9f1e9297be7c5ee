"""The objects that `quorum.train` takes, and what happens to them when a run is resumed."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import datasets
import numpy as np
import pyarrow as pa
import pytest

import quorum
from quorum.configs import trust
from quorum.configs.saved_functions import without_copy_folders
from quorum.data.sources.rows import read_rows
from quorum.errors import ConfigError, DataError
from quorum.inputs.arguments import resolve_arguments
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.rollout.tools.execution import execute
from quorum.tools import calc
from quorum.utils.fingerprint import fingerprint
from quorum.voting.rewards.reward_functions import load_functions
from tests.support.resolving import config_of_run

ROWS = [{"prompt": "x \neq y\times \\neq \U0001f600", "answer": "1"}, {"prompt": "2+2", "answer": "4"}]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setenv(trust.TRUSTED, "")
    monkeypatch.setattr(sys, "path", list(sys.path))


def configure(overrides=None, **arguments):
    return config_of_run(*resolve_arguments("demo", {"run.dir": "runs/a", **(overrides or {})}, **arguments))[0]


def start(**arguments):
    request = resolve_arguments("demo", {"run.dir": "runs/a"}, resume=True, **arguments)
    config, _ = config_of_run(*request)
    RunDir.create(config, "hash").close()
    return config


def shorter_than(limit):
    def short(completions, **kwargs):
        return [float(len(text) < limit) for text in completions]

    return short


def test_dictionaries_change_only_the_settings_that_they_name():
    config = quorum.load_config(
        {"extends": "srt", "run": {"seed": np.int64(3)}, "learner": {"kl": {"coefficient": 1e-7}}},
        {"run.dir": Path("2026"), "voting": {"equivalence": {"name": "exact"}}},
    )
    words = ["run.seed=3", "learner.kl.coefficient=1e-7", "run.dir='2026'", "voting.equivalence=exact"]
    assert config == quorum.load_config("srt", words)


@pytest.mark.parametrize("text", ["", " a #1", "a:\xa0b", "1e-6", "null", "\n\tx\n", "\\boxed{}", "é\U0001f600", "[a]"])
def test_text_in_a_dictionary_stays_exact(text):
    config = quorum.load_config("demo", {"data.prompt_suffix": text, "data.train": [{"path": f"{text}x", "size": 2}]})
    assert (config.data.prompt_suffix, config.data.train[0].path, config.data.train[0].size) == (text, f"{text}x", 2)


@pytest.mark.parametrize(
    "convert",
    [
        list,
        pa.Table.from_pylist,
        lambda rows: pa.Table.from_pylist(rows).to_pandas(),
        lambda rows: datasets.Dataset.from_list(rows[::-1]).select([1, 0]).with_format("numpy"),
        lambda rows: datasets.Dataset.from_list(rows).with_transform(lambda batch: batch),
    ],
)
def test_each_kind_of_data_set_is_read_back_unchanged_and_resumes(convert):
    [source] = start(train_dataset=convert(ROWS)).data.train
    assert [row.values for row in read_rows(source, None)] == ROWS
    assert configure(train_dataset=convert(ROWS), resume=True).data.train == (source,)


def test_list_may_mix_strings_and_chats_and_source_options_apply():
    prompts = ["a", [{"role": "user", "content": "b"}], "c"]
    [source] = configure({"data.train.0.size": 2}, train_dataset=prompts).data.train
    assert [row.values["prompt"] for row in read_rows(source, None)] == prompts[:2]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"train_dataset": []}, "train_dataset has no rows"),
        ({"eval_dataset": iter(ROWS)}, "eval_dataset has the type list_iterator"),
        ({"train_dataset": datasets.DatasetDict(test=datasets.Dataset.from_list(ROWS))}, "Pass one split"),
        ({"model": object()}, "save_pretrained"),
        ({"rewards": [shorter_than(threading.Lock())]}, "short cannot be sent.*lock"),
        ({"rewards": ["__main__:missing"]}, "Cannot find __main__:missing"),
        ({"callbacks": [lambda args, state, control: None]}, "function of one argument"),
        ({"overrides": {"data.train.0.path": pa.table({})}}, "as train_dataset"),
        ({"overrides": {"learner": {"lr": 1}}}, "learning_rate"),
    ],
)
def test_unusable_argument_is_refused_before_anything_is_written(arguments, message):
    with pytest.raises((ConfigError, DataError), match=message):
        quorum.train("demo", **arguments)
    assert not Path("runs").exists()


def test_resume_names_changed_inputs_and_can_use_the_saved_ones():
    first = start(train_dataset=ROWS, rewards=["vote", shorter_than(3)])
    with pytest.raises(ConfigError, match="resume=True"):
        configure(train_dataset=ROWS)
    with pytest.raises(ConfigError, match=r"the function short .*, train_dataset\."):
        configure(train_dataset=ROWS[:1], rewards=["vote", shorter_than(4)], resume=True)
    assert configure(train_dataset=ROWS, rewards=["vote", shorter_than(3)], resume="a") == first
    [saved] = load_functions(configure(resume=True).voting)
    assert saved.target(["ab", "abc"]) == [1, 0]


def test_function_added_to_a_loaded_configuration_resumes_with_its_name_and_weight():
    function = shorter_than(3)
    function.__name__ = "len/0.5"
    arguments = (quorum.load_config("demo"), {"run.dir": "runs/a", "voting.rewards.1.weight": 0.5})
    RunDir.create(config_of_run(*resolve_arguments(*arguments, rewards=["vote", function]))[0], "hash").close()
    [saved] = load_functions(config_of_run(None, [], "a")[0].voting)
    assert (saved.name, saved.settings.weight) == ("len_0_5", 0.5)


def test_private_class_constant_is_part_of_a_functions_hash():
    def scorer(weight):
        class Scorer:
            _WEIGHT = weight

        return Scorer()

    assert fingerprint(scorer(1)) == fingerprint(scorer(1)) != fingerprint(scorer(2))


def test_moved_run_resumes_from_the_same_objects():
    start(train_dataset=ROWS, rewards=[shorter_than(3)])
    Path("runs").rename("moved")
    config = configure({"run.dir": "moved/a"}, train_dataset=ROWS, rewards=[shorter_than(3)], resume=True)
    assert Path(config.data.train[0].path).is_file() and len(load_functions(config.voting)) == 1


def test_function_of_another_users_run_is_not_unpickled(monkeypatch):
    config = start(rewards=[shorter_than(3)])
    Path(config.voting.rewards[0].module).with_suffix(".pickle").write_bytes(b"cos\nmkdir\n(Vexecuted\ntR.")
    trust.consent_file().unlink()
    monkeypatch.setenv(trust.TRUSTED, "")
    for source in (None, "demo"):
        with pytest.raises(ConfigError, match="quorum trust"):
            quorum.train(source, resume="runs/a")
    with pytest.raises(DataError, match="quorum trust"):
        load_functions(stored_config(Path("runs/a")).voting)
    assert not Path("executed").exists()


def test_link_to_the_cache_of_wandb_needs_no_approval_but_other_links_do(tmp_path):
    first = start()
    logs = Path("runs/a/wandb/offline-run-20260101_000000-abc/logs")
    logs.mkdir(parents=True)
    (logs / "debug-core.log").symlink_to(tmp_path / "core-debug.log")
    assert config_of_run(None, [], "a")[0] == first
    Path("runs/a/run.log").symlink_to(logs.absolute() / "debug-core.log")
    with pytest.raises(ConfigError, match=r"through the link .*run\.log"):
        config_of_run(None, [], "a")


SCRIPT = """
import dataclasses, functools, re
from random import random
from quorum.inputs.arguments import resolve_arguments
WORD = re.compile("[a-z]+")

@dataclasses.dataclass
class Scale:
    factor: float
    def __call__(self, value):
        return self.factor * value

@functools.cache
def is_word(text):
    return WORD.match(text)[0] in {"yes", "no", "maybe", "never"}

def score(completions, scale=Scale(2)):
    return [scale(is_word(text)) + 0 * random() for text in completions]

def show():
    print(resolve_arguments("demo", ["voting.rewards=[__main__:score]"]).overrides[-1])

show()
WORD = re.compile("[A-Z]+")
show()
"""


@pytest.mark.slow
def test_function_from_a_script_loads_elsewhere_and_its_hash_ignores_only_the_layout():
    outputs = []
    for seed, text in enumerate([SCRIPT, SCRIPT.replace("):\n", "):\n# A comment\n")]):
        Path(f"script{seed}.py").write_text(text)
        environment = os.environ | {"PYTHONHASHSEED": str(seed)}
        outputs.append(subprocess.check_output([sys.executable, f"script{seed}.py"], env=environment, timeout=120))
    first, changed = outputs[0].decode().splitlines()
    assert outputs[0].decode() == without_copy_folders(outputs[1].decode()) and first != changed
    [loaded] = load_functions(quorum.load_config("demo", [first]).voting)
    assert (loaded.name, loaded.target(["yes!", "perhaps"])) == ("score", [2, 0])


TOOL_SCRIPT = '''
from __future__ import annotations
from typing import Literal

def scaled_by(factor):
    async def scale(number: Literal[1, 2]) -> int:
        """Scale a number.

        Args:
            number: The number.
        """
        return factor * number
    return scale

def undocumented(number: int): ...
def variadic(*numbers: int): ...
def generator(): yield
nameless = lambda: 1
'''


@pytest.fixture
def script():
    exec(TOOL_SCRIPT, names := {"__name__": "__main__"})
    return names


def test_tool_of_a_script_is_saved_with_its_values_and_type_hints(script, monkeypatch):
    tools = start(tools=[script["scaled_by"](3), calc]).rollout.tools
    assert execute(tools[0], '{"number": 2}', 99)[:3] == ("ok", "6", None)
    assert execute(tools[0], '{"number": 5}', 99)[0] == "malformed"
    assert execute(tools[1], '{"expression": "1+1"}', 99)[:3] == ("ok", "2", None)
    monkeypatch.setattr(sys.modules["__main__"], "scale", script["scaled_by"](3), raising=False)
    assert configure(tools=["__main__:scale", calc], resume=True).rollout.tools == tools
    with pytest.raises(ConfigError, match="changed since it started: the function scale"):
        configure(tools=[script["scaled_by"](4), calc], resume=True)


@pytest.mark.parametrize(
    ("name", "problem"),
    [("undocumented", "no docstring"), ("variadic", "by name"), ("generator", "yielding"), ("nameless", "`def`")],
)
def test_unsuitable_tool_is_refused(script, name, problem):
    with pytest.raises(ConfigError, match=problem):
        configure(tools=[script[name]])
