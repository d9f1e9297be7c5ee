"""Tests of evaluations: greedy decoding, the completion length, and evaluation sets with similar names."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from quorum.configs.identity import result_fields, result_hash
from quorum.configs.load import load_config
from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.columns import Row, data_source_name
from quorum.data.sources.identity import source_identities
from quorum.data.sources.source_names import with_distinct_names
from quorum.errors import ConfigError, DataError
from quorum.offline.evaluate_model import evaluate as evaluate_model
from quorum.orchestration.driver.evaluation import Evaluator
from quorum.orchestration.driver.shared_baseline import SharedBaseline
from quorum.orchestration.guard.guard import health_of_run, pick
from quorum.orchestration.guard.replay import read_source, replay
from quorum.orchestration.monitoring.source_metrics import source_metrics
from quorum.orchestration.monitoring.trackers.prometheus import PrometheusOptions, PrometheusSink
from quorum.orchestration.monitoring.trackers.sink import SinkRun
from quorum.orchestration.planning.gpu_budget import sampler_memory
from quorum.orchestration.records.evaluation_identity import (
    current_evaluation_hash,
    incomparable_attempts,
    record_evaluation_settings,
)
from quorum.orchestration.records.group_table import file_stem
from quorum.orchestration.records.input_record import InputRecord, write_inputs
from quorum.orchestration.records.jsonl import append_rows, needs_reference
from quorum.orchestration.setup.checks.model_checks import check_fit
from quorum.orchestration.setup.evaluation_passes import evaluation_passes, evaluation_sources, health_notes
from quorum.types import Role
from tests.support.builders import make_prompt
from tests.support.published_models import shape_of
from tests.support.run_builder import make_tally

PROMPTS = [make_prompt(index, [index]) for index in range(100)]
KEEP_BEST = ("checkpoint.keep_best=1", "evaluation.every_steps=10")
GREEDY = "evaluation.temperature=0"


def configured(path: Path, *overrides: str) -> RunConfig:
    required = [f"run.dir={path}", "model.path=m", "data.train=[{path: a.jsonl}]", "evaluation.data=[{path: b.jsonl}]"]
    return load_config(None, [*required, *overrides])


class Policy:
    """Stands in for the samplers. Its most likely answer is right on `num_right` of the 100 prompts.

    On those prompts, 6 of 8 samples are right at first, and all are right once `num_right` exceeds 60. On the others, 3
    of 8 samples are right. A collapsed policy gives a new wrong answer to every prompt.
    """

    def __init__(self, num_right: int, *, is_collapsed: bool = False) -> None:
        self._num_right, self._is_collapsed = num_right, is_collapsed

    def request(self, key, prompt, sampling, version):
        right, wrong = f"right {key.group_id}", f"wrong {key.group_id}"
        answers = [right, right, wrong, wrong] + [right] * 4 if self._num_right <= 60 else [right] * 8
        if key.group_id >= self._num_right:
            answers = [wrong, right, right, wrong, right] + [wrong] * 3
        if self._is_collapsed:
            answers = [f"new {key.group_id}"] * 8
        tally = make_tally(0, (answers * 2)[: sampling.num_completions])
        return SimpleNamespace(key=key, collected_tally=tally, receipt=None)

    def run(self, requests, *_):
        return requests


def evaluate(config: RunConfig, step: int, policy: Policy, attempt: int = 0) -> dict[str, float]:
    """Evaluate as a freshly started driver would, and log the metrics."""
    values = Evaluator(config, policy, mock.Mock(), PROMPTS, 0, attempt, is_compared=True).run(step, 0)
    append_rows(config.run_path / "metrics.jsonl", [{"step": step, "branch": 0, "incarnation": attempt, **values}])
    return values


def test_copies_of_a_question_do_not_shrink_the_guards_noise(tmp_path: Path) -> None:
    def metrics(copies: int) -> dict[str, float]:
        (path := tmp_path / str(copies)).mkdir()
        prompts = [make_prompt(index, [index % 10]) for index in range(10 * copies)]
        return Evaluator(configured(path), Policy(5), mock.Mock(), prompts, 0, is_compared=True).run(0, 0)

    once, repeated = metrics(1), metrics(32)
    assert all(repeated[name] == once[name] > 0 for name in ("eval/supported_noise", "eval/health_noise"))


@pytest.mark.parametrize(
    "setting",
    [
        GREEDY,
        "evaluation.temperature=0.01",
        "evaluation.top_p=0.001",
        "evaluation.min_p=0.9",
        "evaluation.completions_per_prompt=1",
        "evaluation.completions_per_prompt=3",
    ],
)
def test_greedy_evaluation_reports_progress_as_progress_and_a_collapse_as_a_collapse(tmp_path: Path, setting: str):
    config = configured(tmp_path, setting, *KEEP_BEST, "guard.on_alarm=[rollback]")
    (note,) = health_notes(config)
    assert note.startswith(setting) and "checkpoint.keep_best and guard.on_alarm" in note
    health = [evaluate(config, 10 * n, Policy(right))["eval/health"] for n, right in enumerate((60, 65, 90))]
    assert health == pytest.approx([0.6 * 6 / 8 + 0.4 * 5 / 8, 0.65 + 0.35 * 5 / 8, 0.9 + 0.1 * 5 / 8])
    assert pick(tmp_path)[0][0] == 20 and replay(read_source(tmp_path, {})).alarm_step is None
    evaluate(config, 30, Policy(0, is_collapsed=True))
    assert replay(read_source(tmp_path, {})).alarm_step == 30


@pytest.mark.parametrize("others", [(), (*KEEP_BEST, "checkpoint.best_metric=eval/average_accuracy")])
def test_greedy_evaluation_omits_health_if_nothing_depends_on_it(tmp_path: Path, others: tuple[str, ...]) -> None:
    config = configured(tmp_path, GREEDY, *others)
    assert list(evaluation_passes(config).sampling) == [Role.EVAL] and "is omitted" in health_notes(config)[0]
    for step, right in enumerate((60, 90)):
        assert not {"eval/health", "eval/supported_share"} & evaluate(config, step, Policy(right)).keys()
    with pytest.raises(DataError, match="needs evaluations that sample several answers"):
        pick(tmp_path)


@pytest.mark.parametrize(
    ("overrides", "roles", "health_role"),
    [
        ((), ["eval"], "eval"),
        (("evaluation.completions_per_prompt=4", "evaluation.temperature=0.6"), ["eval"], "eval"),
        (("evaluation.temperature=0.2", "rollout.temperature=0.2"), ["eval"], "eval"),
        (("evaluation.second_temperature=0",), ["eval", "probe"], "eval"),
        ((GREEDY, "evaluation.second_temperature=1"), ["eval", "probe"], "probe"),
        (
            ("evaluation.completions_per_prompt=1", "evaluation.second_temperature=1"),
            ["eval", "probe", "health"],
            "health",
        ),
    ],
)
def test_extra_pass_is_made_only_if_no_other_pass_samples_enough(tmp_path: Path, overrides, roles, health_role):
    passes = evaluation_passes(configured(tmp_path, *KEEP_BEST, *overrides))
    assert (list(passes.sampling), passes.health_role) == (roles, health_role)


def test_two_sampled_completions_still_log_health_if_nothing_depends_on_it(tmp_path: Path) -> None:
    config = configured(tmp_path, "evaluation.completions_per_prompt=2")
    assert list(evaluation_passes(config).sampling) == [Role.EVAL] and not health_notes(config)
    assert evaluate(config, 0, Policy(60))["eval/health_completions"] == 2


def test_greedy_preset_of_the_paper_generates_what_it_always_did() -> None:
    ((role, sampling),) = evaluation_passes(load_config("paper/llama-3.1-8b-big-math")).sampling.items()
    assert (role, sampling.temperature, sampling.num_completions) == (Role.EVAL, 0, 1)


def test_resume_that_switches_between_greedy_and_sampled_keeps_a_sampled_baseline(tmp_path: Path) -> None:
    greedy, sampled = configured(tmp_path, GREEDY), configured(tmp_path)
    evaluate(greedy, 0, Policy(60))
    assert evaluate(sampled, 10, Policy(60), 1)["eval/health"] == pytest.approx(0.7)
    assert "eval/health" not in evaluate(greedy, 20, Policy(65), 2)
    assert evaluate(sampled, 30, Policy(100), 3)["eval/health"] == 1.0


def store_old_greedy_run(path: Path) -> None:
    """Write what earlier releases stored for greedy evaluations of a model that only improves."""
    sampling = {"num_completions": 1, "temperature": 0.0, "top_p": 1.0, "max_completion_tokens": 1024}
    record_evaluation_settings(path, 0, PROMPTS, [sampling | {"top_k": 0, "stop": []}, None])
    answers = {one.prompt_id: [f"{'right' if n < 60 else 'wrong'} {n}"] for n, one in enumerate(PROMPTS)}
    place = {"branch": 0, "incarnation": 0}
    append_rows(path / "probe.jsonl", [{"step": 0, **place, "answers": answers, "given": answers, "share": 1.0}])
    for step, health in enumerate((1.0, 0.9, 0.8, 0.7)):
        values = {"eval/health": health, "eval/supported_share": health, "eval/health_noise": 0.0}
        append_rows(path / "metrics.jsonl", [{"step": step, **place, "eval/agreement_mean": 1.0, **values}])


def test_replay_of_an_old_greedy_run_raises_no_alarm(tmp_path: Path) -> None:
    store_old_greedy_run(tmp_path)
    (tmp_path / "a.csv").write_text("step,eval/health,eval/health_noise\n0,1,0\n10,0.9,0\n20,0.8,0\n")
    for source in (tmp_path, tmp_path / "metrics.jsonl", tmp_path / "a.csv"):
        found = replay(read_source(source, {}))
        assert found.alarm_step is None and "greedy evaluations" in found.table()
    assert health_of_run(tmp_path) == {}


def test_collapse_after_a_unanimous_sampled_baseline_still_raises_an_alarm(tmp_path: Path) -> None:
    first = evaluate(configured(tmp_path), 0, Policy(100))
    assert (first["eval/health"], first["eval/health_noise"]) == (1, 0)
    evaluate(configured(tmp_path), 10, Policy(0, is_collapsed=True))
    assert replay(read_source(tmp_path, {})).alarm_step == 10


def test_resumed_old_greedy_run_gets_a_new_baseline_and_a_new_ranking(tmp_path: Path) -> None:
    store_old_greedy_run(tmp_path)
    evaluate(configured(tmp_path, GREEDY), 5, Policy(60), 1)
    assert not incomparable_attempts(tmp_path), "unchanged settings must keep the hash of earlier releases"
    for step, right in ((10, 60), (20, 100)):
        evaluate(configured(tmp_path, GREEDY, *KEEP_BEST), step, Policy(right), 2)
    assert health_of_run(tmp_path) == pytest.approx({10: 0.7, 20: 1.0})
    assert incomparable_attempts(tmp_path) == {0, 1}


@pytest.mark.parametrize(("metric", "is_kept"), [("eval/average_accuracy", True), ("eval/health", False)])
def test_extra_pass_restarts_only_a_label_free_ranking(tmp_path: Path, metric: str, is_kept: bool) -> None:
    store_old_greedy_run(tmp_path)
    before = current_evaluation_hash(tmp_path, metric)
    evaluate(configured(tmp_path, GREEDY, "guard.on_alarm=[stop]"), 5, Policy(60), 1)
    assert (current_evaluation_hash(tmp_path, metric) == before) is is_kept


def test_nearly_greedy_baseline_of_an_old_run_is_replaced(tmp_path: Path) -> None:
    store_old_greedy_run(tmp_path)
    (tmp_path / "metrics.jsonl").unlink()
    append_rows(tmp_path / "metrics.jsonl", [{"step": 0, "eval/health": 0.98, "eval/health_noise": 0.003}])
    config = configured(tmp_path, "evaluation.temperature=0.1", *KEEP_BEST)
    evaluate(config, 10, Policy(60), 1)
    assert evaluate(config, 20, Policy(100), 1)["eval/health"] == 1.0


# ---- The greedy pass

ROLLBACK = (*KEEP_BEST, "evaluation.every_steps=10", "guard.on_alarm=[rollback]")


@pytest.mark.parametrize(
    ("overrides", "steps"),
    [
        ((), [0, 20]),
        (("evaluation.greedy=always",), [0, 10, 20]),
        (("guard.on_alarm=[stop]",), [0, 10, 20]),
        ((*ROLLBACK, "guard.max_rollbacks=1"), [0, 20]),
        ((*ROLLBACK, "guard.max_rollbacks=0"), [0, 10, 20]),  # The next alarm stops the run.
        ((*ROLLBACK, "guard.max_rollbacks=0", "guard.when_spent=log"), [0, 20]),
        (("evaluation.greedy=never", "guard.on_alarm=[stop]"), []),
        (("evaluation.greedy=always", GREEDY), []),
    ],
)
def test_greedy_pass_is_generated_last_and_saved_first(tmp_path: Path, overrides, steps: list[int]) -> None:
    policy, log = mock.Mock(wraps=Policy(60)), mock.Mock()
    evaluator = Evaluator(configured(tmp_path, "run.num_steps=20", *overrides), policy, log, PROMPTS[:1], 0, 0, True)
    for step in (0, 10, 20):
        evaluator.run(step, 0)
    roles = [[Role.EVAL, Role.GREEDY] if step in steps else [Role.EVAL] for step in (0, 10, 20)]
    assert [[one.key.role for one in call.args[0]] for call in policy.run.call_args_list] == roles, "one submission"
    requests = [call.args for call in policy.request.call_args_list]
    assert [key.role for key, *_ in requests] == [role for passes in roles for role in passes]
    assert [call.args[2] for call in log.close_step.call_args_list] == [role for one in roles for role in one[::-1]]
    assert all((how.num_completions, how.temperature) == (1, 0) for key, _, how, _ in requests if key.role == "greedy")


def test_progress_names_the_evaluated_model(tmp_path: Path) -> None:
    policy, shown = mock.Mock(wraps=Policy(60)), []
    evaluator = Evaluator(configured(tmp_path, "run.num_steps=20"), policy, mock.Mock(), PROMPTS[:2], 0, 0, True)
    for step in (0, 10):
        evaluator.run(step, 0, show_progress=shown.append)
    base, trained = "the base model on 2 held-out prompts", "the model after 10 steps on 2 held-out prompts"
    assert shown == [base, trained]


@pytest.mark.parametrize(("num_shared", "kind"), [(1, "evaluation"), (2, "training")])
def test_progress_says_whether_all_prompts_are_trained_on(tmp_path: Path, num_shared: int, kind: str) -> None:
    config, shown = configured(tmp_path, "run.num_steps=20"), []
    evaluator = Evaluator(config, Policy(60), mock.Mock(), PROMPTS[:2], 0, 0, True)
    write_inputs(config.run_path, InputRecord(num_shared=num_shared, num_evaluation_prompts=2))
    evaluator.run(0, 0, show_progress=shown.append)
    assert shown == [f"the base model on 2 {kind} prompts"]


def test_greedy_pass_changes_neither_metrics_nor_hashes(tmp_path: Path) -> None:
    found = []
    for value in ("never", "first_and_last", "always"):
        (path := tmp_path / value).mkdir()
        config = configured(path, f"evaluation.greedy={value}")
        found.append((evaluate(config, 0, Policy(60)), current_evaluation_hash(path), result_hash(config)))
        assert "evaluation.greedy" not in result_fields(config)
    assert found[0] == found[1] == found[2]


# ---- evaluation.max_completion_tokens


@pytest.mark.parametrize(("tokens", "context"), [(64, 2048), (4096, 5120)])
def test_evaluation_has_its_own_completion_length(tmp_path: Path, tokens: int, context: int) -> None:
    limit = f"evaluation.max_completion_tokens={tokens}"
    config = configured(tmp_path, limit, GREEDY, "evaluation.second_temperature=0.1", *KEEP_BEST)
    assert [one.max_completion_tokens for one in evaluation_passes(config).sampling.values()] == [tokens] * 3
    assert (config.max_model_len, config.rollout.max_completion_tokens) == (context, 1024)
    assert configured(tmp_path, limit, "evaluation.data=[]").max_model_len == 2048
    assert result_fields(config)["evaluation.max_completion_tokens"] == tokens
    assert "evaluation.max_completion_tokens" not in result_fields(configured(tmp_path))


LIMITS = ("data.max_prompt_tokens=1024", "rollout.max_completion_tokens=1024")


def test_evaluation_length_must_fit_in_the_context(tmp_path: Path) -> None:
    limit = "evaluation.max_completion_tokens=4096"
    with pytest.raises(ConfigError, match=r"5,120 exceed .* or evaluation\.max_completion_tokens"):
        configured(tmp_path, limit, "rollout.max_model_len=4096", *LIMITS)
    with pytest.raises(ConfigError, match=r"Set evaluation\.max_completion_tokens to at most 3,072"):
        check_fit(configured(tmp_path, limit), SimpleNamespace(num_attention_heads=None, max_positions=4096))


@pytest.mark.parametrize("tokens", [16, 4096])
def test_standalone_evaluation_needs_only_the_context_of_its_own_length(tmp_path: Path, tokens: int) -> None:
    (data := tmp_path / "a.jsonl").write_text(json.dumps({"prompt": "1 + 1?", "answer": "2"}))
    session = mock.patch("quorum.offline.evaluate_model.open_session", side_effect=InterruptedError)
    with session as opened, pytest.raises(InterruptedError):
        evaluate_model("m", str(data), out=tmp_path / "out", overrides=[f"evaluation.max_completion_tokens={tokens}"])
    config = opened.call_args.args[0]
    assert (config.evaluation_completion_tokens, config.max_model_len) == (tokens, 1024 + tokens)


def test_kv_cache_grows_with_the_evaluation_length(tmp_path: Path) -> None:
    small = ("rollout.engine.options.max_num_seqs=4", "cluster.device=cuda")
    short, long = (
        sampler_memory(configured(tmp_path, *small, *more), shape_of("Qwen/Qwen2.5-Math-1.5B"), device_bytes=80e9)
        for more in ((), ("evaluation.max_completion_tokens=31744",))
    )
    assert short.cached_tokens < 32768 <= long.cached_tokens // 4


# ---- Evaluation sets


def names_of(sources, **columns: str) -> list[str]:
    return [data_source_name(Row("", "0", columns, ()), source) for source in sources]


@pytest.mark.parametrize(
    ("paths", "names"),
    [
        ("d/aime24.jsonl d/amc.v2.jsonl", "aime24 amc"),
        ("/d/short/test.jsonl /d/long/test.parquet d/amc.jsonl", "short/test long/test amc"),
        ("d/aime.2024.jsonl d/aime.2025.jsonl.gz d/aime.csv", "aime.2024 aime.2025 aime"),
        ("a/v1/test.jsonl b/v1/test.jsonl", "a/v1/test b/v1/test"),
        ("test.jsonl long/test.jsonl", "test long/test"),
        ("d/test.jsonl d/test.csv", "test.jsonl test.csv"),
        ("a/*.parquet b/*.parquet", "a/* b/*"),
        ("org/math:algebra org/math:geometry", "math:algebra math:geometry"),
        ("reasoning_gym:chain_sum reasoning_gym:chain_sum", "chain_sum#0 chain_sum#1"),
    ],
)
def test_different_evaluation_sets_get_different_names(paths: str, names: str) -> None:
    given = [DataSource(path=path, format="jsonl") for path in paths.split()]
    renamed = with_distinct_names(given)
    assert names_of(renamed) == names.split()
    assert source_identities(renamed) == source_identities(given), "prompt IDs must not change"
    assert set(names_of(renamed, data_source="column")) == {"column"}


def test_splits_of_one_data_set_get_different_names() -> None:
    given = [DataSource(path="org/gsm8k", split=split) for split in ("validation", "test")]
    assert names_of(with_distinct_names(given)) == ["gsm8k#validation", "gsm8k#test"]


def test_sources_with_the_same_file_name_get_distinct_names(tmp_path: Path) -> None:
    config = configured(tmp_path, "evaluation.data=[{path: short/test.jsonl}, {path: long/test.jsonl}]")
    assert names_of(evaluation_sources(config)) == ["short/test", "long/test"]


def test_each_source_gets_metrics_that_trackers_accept_and_the_guard_cannot_see(tmp_path: Path) -> None:
    def scores(value: float) -> dict[str, object]:
        both = dict.fromkeys(("average_accuracy", "majority_accuracy"), (value, 0, 1))
        return both | {"num_completions": 2, "pass_accuracy": {"2": (value, 0, 1)}}

    values = source_metrics({"a/b": scores(0.1), "a b": scores(0.2), "..": scores(0.3)})
    assert len(values) == 9 and all(map(needs_reference, values))
    assert source_metrics({"only": scores(0.1)}) == {}
    with mock.patch.dict("sys.modules", {"ray.util.metrics": (ray_metrics := mock.Mock())}):
        PrometheusSink(SinkRun(tmp_path, "id"), PrometheusOptions()).write(0, values)
    assert ray_metrics.Gauge.call_args_list[0].args[0] == "quorum_eval_average_accuracy_by_source"
    calls = ray_metrics.Gauge.return_value.set.call_args_list
    assert {(call.kwargs["tags"]["source"], call.args[0]) for call in calls} == {
        ("a_b", 0.1),
        ("a_b_", 0.2),
        ("_.", 0.3),
    }


@pytest.mark.parametrize(
    ("overrides", "exported_step", "is_shared"),
    [
        ([], 2, True),
        ([], 3, False),
        (["run.baseline_dir="], 2, False),
        (["learner.lora.rank=4"], 2, False),
        (["checkpoint.export=best", "checkpoint.keep_best=1", "evaluation.every_steps=1"], 2, False),
    ],
)
def test_last_evaluation_is_shared_only_if_it_is_fair_to_the_export(tmp_path, overrides, exported_step, is_shared):
    config = configured(tmp_path, "run.baseline_dir=base", *overrides)
    evaluator = Evaluator(config, Policy(5), mock.Mock(), PROMPTS, 0, is_compared=True)
    evaluator.run(2, 2)
    export = tmp_path / "model"
    for folder in (export, tmp_path / "groups"):
        folder.mkdir()
    passes = evaluation_passes(config).sampling
    for role in passes:
        table = pa.table({"group_id": range(len(PROMPTS))})
        pq.write_table(table, tmp_path / "groups" / f"{file_stem(2, 0, 0, role)}.parquet")
    evaluator.share(exported_step, export)
    later_run = SharedBaseline(changed(config, {"model.path": str(export)}), PROMPTS, passes)
    assert set(tmp_path.glob("base/*")) == (set(later_run.paths.values()) if is_shared else set())
