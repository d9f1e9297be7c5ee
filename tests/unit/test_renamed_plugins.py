"""A built-in plug-in behaves the same under another name."""

import re
import sys
from pathlib import Path

import pytest

from quorum import load_config
from quorum.data.ground_truth.answer_kinds import answer_kind
from quorum.errors import ConfigError
from quorum.learner.algorithms import ALGORITHMS, Algorithm
from quorum.orchestration.config_loader import registries
from quorum.orchestration.monitoring.trackers.registry import temporary_store_problems
from quorum.orchestration.monitoring.vote_metrics import vote_metrics
from quorum.orchestration.planning.memory import checkpoint_bytes, learner_memory
from quorum.orchestration.planning.operations import learner_flops_per_token
from quorum.orchestration.setup.checks.adaptive_checks import settings_that_need_full_groups
from quorum.orchestration.setup.checks.database_checks import sql_notes
from quorum.registry import _REGISTRIES, Entry, built_in_name
from quorum.voting import Jury, as_groups, vote
from quorum.voting.answer_endings import reads_closing_marks
from quorum.voting.extract import extractor_of
from tests.support.published_models import shape_of

KINDS = {"guard.detectors": "detector", "guard.safe_labels": "labels", "report.sinks": "sink"}
LOOP = r"\boxed{12}" * 17


def reading(config):
    extract = extractor_of(config.voting)
    properties = extract.is_canonical, extract.is_verbatim, reads_closing_marks(extract)
    return *properties, extract.read(LOOP), answer_kind(config.voting), len(sql_notes(config))


def metrics(config):
    jury = Jury(config.voting.labels.name, tuple(as_groups([["7"]])))
    [made] = vote([["7", "7"]], config.voting, juries=[jury])
    return vote_metrics([made.tally], [made.resolution], [])


@pytest.mark.parametrize(
    ("setting", "name", "observe"),
    [
        *(("voting.extractor", name, reading) for name in ("json", "tool_call", "text", "sql", "boxed_raw")),
        *(("voting.labels", name, metrics) for name in ("teacher", "cross_view", "ground_truth")),
        ("voting.labels", "vote", lambda config: vote([["7", "7"]], config.voting)[0].rewards.tolist()),
        ("voting.rule", "random", lambda config: len(settings_that_need_full_groups(config))),
        ("rollout.engine", "vllm", lambda config: config.rollout.uses_vllm),
    ],
)
def test_a_renamed_plugin_gives_the_same_result(monkeypatch, setting, name, observe):
    registry = registries()[setting]
    monkeypatch.setitem(registry, "mine", registry[name])
    original, renamed = (load_config("demo", [f"{setting}={one}"]) for one in (name, "mine"))
    assert observe(renamed) == observe(original)


def test_every_built_in_is_recognized_but_another_target_is_not(monkeypatch):
    for setting, registry in registries().items():
        kind = KINDS.get(setting, setting.partition(".")[2])
        for name, entry in _REGISTRIES[kind][1].items():
            monkeypatch.setitem(registry, "mine", entry)
            assert built_in_name(kind, "mine") == name
            registry["mine"] = Entry(print, entry.options)
            assert built_in_name(kind, "mine") == "mine"


def test_a_renamed_tracker_may_not_write_into_a_temporary_folder(monkeypatch):
    sinks = registries()["report.sinks"]
    monkeypatch.setitem(sinks, "mine", sinks["tensorboard"])
    config = load_config("demo", ["report.sinks=[{name: mine, options: {log_dir: logs}}]"])
    assert temporary_store_problems(config.report.sinks, Path("working_dir_files"))


def test_conflicts_are_found_after_the_module_has_registered_the_name(tmp_path, monkeypatch):
    source = "from quorum.learner.algorithms import ALGORITHMS\nALGORITHMS['mine'] = ALGORITHMS['grpo']\n"
    (tmp_path / "renamed_grpo.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(registries()["learner.algorithm"], "mine", Entry(print))
    words = ["run.plugins=[renamed_grpo]", "learner.algorithm=mine", "learner.kl={coefficient: 0.1, place: reward}"]
    with pytest.raises(ConfigError, match="mine divides by the standard deviation"):
        load_config("demo", words)
    del sys.modules["renamed_grpo"]


@pytest.mark.slow
def test_the_planner_counts_the_critic_of_any_estimator_that_needs_one(monkeypatch):
    monkeypatch.setitem(ALGORITHMS, "mine", Entry(Algorithm(print, level="token", needs_critic=True)))
    shape = shape_of("Qwen/Qwen2.5-Math-1.5B")

    def costs(name):
        config = load_config("demo", [f"learner.algorithm={name}"])
        memory, operations = learner_memory(config, shape, on_gpu=True), learner_flops_per_token(config, shape, 9, 0)
        return memory, operations, checkpoint_bytes(config, 1000, 1000)

    assert all(mine == ppo != rloo for mine, ppo, rloo in zip(costs("mine"), costs("ppo"), costs("rloo"), strict=True))


def test_no_code_compares_the_name_of_a_configured_plugin():
    root = Path(__file__).parents[2]
    pattern = re.compile(r'\b(algorithm|engine|equivalence|extractor|labels|loss|rule)\.name ([!=]=|in|not in) \(?"')
    folders = ("configs", "data", "learner", "orchestration", "quorum", "rollout", "voting")
    files = {file.resolve() for folder in folders for file in (root / folder).rglob("*.py")}
    found = sorted(file.name for file in files for _ in pattern.finditer(file.read_text()))
    assert found == ["trust.py", "voting_sections.py"], "only these two checks must run before plug-ins are imported"
