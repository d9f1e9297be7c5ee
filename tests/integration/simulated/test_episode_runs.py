"""The real driver, samplers and tool processes generate episodes on a simulated GPU node."""

from __future__ import annotations

import json
import re
from pathlib import Path
from unittest import mock

import pytest

from quorum.analysis.report.summary import story
from quorum.api import train
from quorum.bench.run import measure
from quorum.configs.load import load_config
from quorum.errors import DataError
from quorum.offline.distill import DistillOptions, _examples
from quorum.offline.evaluate_model import evaluate
from quorum.offline.label_model import label
from quorum.offline.review import review
from quorum.orchestration.monitoring.metrics import read_metrics
from quorum.orchestration.records.group_table import groups_of, read_groups
from quorum.orchestration.records.run_dir import read_info
from quorum.rollout.engines.fake import FakeOptions
from quorum.types import Role
from tests.simulation.gpu_node import SimulatedRank, SimulatedSampler
from tests.simulation.settings import NO_GUARD, NUM_STEPS, SMALL, node_of, overrides_for
from tests.support.episodes import ANSWER, CALL, RESULT, byte_tokenizer

pytestmark = [pytest.mark.stack, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

PROMPTS, K = 4, 8
DEDICATED = ("cluster.colocate=false", "learner.num_ranks=1", "rollout.num_samplers=2")


@pytest.fixture(scope="module", autouse=True)
def engines_write_calls():
    options = FakeOptions(answers=(CALL, ANSWER, "\\boxed{7}"), weights=(2, 2, 1), seconds_per_group=0.01)
    with mock.patch("tests.simulation.gpu_node.FakeOptions", lambda **_: options):
        yield


def run(folder: Path, *overrides: str, node=None) -> Path:
    words = overrides_for(folder, load_config("srt"), SMALL)
    byte_tokenizer().save_pretrained(folder / "model")
    words += [f"rollout.prompts_per_step={PROMPTS}", f"rollout.completions_per_prompt={K}", *NO_GUARD]
    words += ["rollout.tools=[quorum.tools:calc]", "rollout.tool_calls={format: tags, max_concurrent: 2}"]
    with (node or node_of(SMALL, "h100", 1)).running():
        train("srt", [*words, "evaluation.completions_per_prompt=8", *overrides], live=False)
    return folder / "run"


def completions(path: Path, role: Role = Role.TRAIN, step: int | None = None) -> list:
    return [one for group in groups_of(read_groups(path, step, role)) for one in group.completions]


def hashes(path: Path) -> list[str]:
    return [group.content_hash() for group in groups_of(read_groups(path))]


@pytest.fixture(scope="module")
def colocated(tmp_path_factory) -> Path:
    return run(tmp_path_factory.mktemp("episodes"))


@pytest.mark.parametrize(("prefix", "role"), [("rollout", Role.TRAIN), ("eval", Role.EVAL)])
def test_the_call_rate_is_that_of_the_stored_completions(colocated, prefix, role):
    calls = [one.transcript.startswith(CALL + RESULT) for one in completions(colocated, role, 0)]
    assert 0 < sum(calls) / len(calls) == read_metrics(colocated)[f"{prefix}/tool_call_share"][0].as_py()


def test_distillation_refuses_episodes(colocated):
    with pytest.raises(DataError, match="call tools"):
        _examples(colocated, DistillOptions(method="sft"))


@pytest.mark.slow
def test_quorum_eval_uses_the_tools_of_a_run(colocated, tmp_path):
    model, data = (str(colocated.parent / name) for name in ("model", "eval.jsonl"))
    with node_of(SMALL, "h100", 1).running():
        result = evaluate(model, data, out=tmp_path / "eval", preset=str(colocated / "config.yaml"), live=False)
    [scores] = result.scores.values()
    assert scores["eval/tool_call_share"] == read_metrics(colocated)["eval/tool_call_share"][0].as_py()


@pytest.mark.slow
def test_labeling_reviews_and_benchmarks_use_the_tools_of_a_run(colocated, tmp_path):
    model, data, preset = (str(colocated.parent / name) for name in ("model", "eval.jsonl", "run/config.yaml"))
    with node_of(SMALL, "h100", 1).running():
        label(model, data, num_completions=K, temperature=1, out=tmp_path / "label", preset=preset, live=False)
    assert any(one.observations for one in completions(tmp_path / "label", Role.LABEL))
    replies = [same[0] for item in review(colocated, steps=[NUM_STEPS]).items for same in item.answers]
    assert replies and {reply.completion for reply in replies} <= {ANSWER, "\\boxed{7}"}
    with node_of(SMALL, "h100", 1).running():
        measure(preset, [], [], steps=2, warm_up=0, keep=tmp_path)
    assert hashes(tmp_path / "samplers-1")[:PROMPTS] == hashes(colocated)[:PROMPTS]


@pytest.mark.slow
def test_asynchronous_split_groups_survive_the_loss_of_a_sampler_and_a_rank(colocated, tmp_path):
    node, victims = node_of(SMALL, "h100", 3), {1: SimulatedSampler, 2: SimulatedRank}

    def kill_after_a_call(name, request=None, **details):
        if name == "generate" and request.key.role is Role.TRAIN and request.prompt.token_ids[-1] == ord(">") + 3:
            if kind := victims.pop(request.required_version, None):
                node.kill(lambda actor: isinstance(actor, kind))

    node.on_event = kill_after_a_call
    words = ["rollout.max_off_policy_steps=1", "learner.importance.mode=truncate", "rollout.dispatch.split_groups=tail"]
    path = run(tmp_path, *DEDICATED, *words, node=node)
    assert not victims and read_info(path).incarnation == 1 and hashes(path) == hashes(colocated)


@pytest.mark.slow
def test_a_teacher_calls_tools(tmp_path):
    labels = json.dumps({"name": "teacher", "options": {"model": str(tmp_path / "model")}})
    path = run(tmp_path, *DEDICATED, f"voting.labels={labels}", node=node_of(SMALL, "h100", 4))
    assert CALL + RESULT + ANSWER in {one.transcript for one in completions(path, Role.TEACHER)}


@pytest.mark.slow
def test_adaptive_sampling_joins_waves_of_episodes(colocated, tmp_path):
    path = run(tmp_path, "rollout.adaptive={first_wave: 4}")
    whole = {group.content_hash() for group in groups_of(read_groups(path)) if len(group.completions) == K}
    assert whole and whole <= set(hashes(colocated))


@pytest.mark.slow
def test_stored_episodes_can_be_trained_on_again(colocated, tmp_path):
    assert hashes(
        run(tmp_path, "run.mode=train_only", f"data.groups={colocated}", "learner.importance.mode=off")
    ) == hashes(colocated)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tool", "logged", "shown", "summary"),
    [
        ("calc", r"(?s)Traceback.*in calc.*alarm: [^\n]*no database", "failed calls 100.0%", "most tool calls failed"),
        ("other", "alarm: No completion of this step", "called a tool 0.0%", "no training completion called a tool"),
    ],
)
def test_failing_and_unused_tools_are_reported(tmp_path, capsys, tool, logged, shown, summary):
    docstring = "Fail.\n\nArgs:\n    text: Any text."
    (file := tmp_path / f"broken_{tool}.py").write_text(
        f"def {tool}(text: str):\n    {docstring!r}\n    raise OSError('no database')\n"
    )
    path = run(tmp_path, f"rollout.tools=[{file}:{tool}]")
    terminal = capsys.readouterr().err
    assert re.search(logged, (path / "run.log").read_text()) and re.search(logged, terminal) and shown in terminal
    assert summary in " ".join(story(path).split())
