"""Tests the notes and errors that are shown before a run starts or resumes."""

from __future__ import annotations

import json
import shutil
from collections import namedtuple
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from quorum.cli.main import app
from quorum.configs.load import load_config
from quorum.configs.schema import DataSource
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError
from quorum.orchestration.config_loader import load_run_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checks.notes import answer_notes, setting_notes
from quorum.orchestration.setup.plan_text import plan_lines
from quorum.orchestration.setup.preflight import Preflight, prompt_notes
from quorum.orchestration.setup.resume.config import resume_notes
from quorum.types import Prompt
from tests.support.builders import run_config
from tests.support.checkpoints import checkpoints, save
from tests.support.own_gpu import own_gpu
from tests.support.resolving import config_of_run, preflight
from tests.support.sample_data import write_jsonl

pytestmark = [pytest.mark.timeout(120)]


def prompts(*texts: str, dropped: int = 0) -> PromptSet:
    made = [Prompt(prompt_id=text, data_source="s", token_ids=np.zeros(1, np.int32), text=text) for text in texts]
    return PromptSet(tuple(made), dropped)


def test_notes_report_long_prompts_and_train_eval_overlap() -> None:
    assert prompt_notes(prompts("a", "b"), prompts("c")) == prompt_notes(prompts("a"), None) == []
    long, shared = prompt_notes(prompts("a", "b", dropped=1200), prompts("b", "c", "a"), num_shared=2)
    assert long == "1,200 training prompts are longer than data.max_prompt_tokens and are skipped."
    assert shared.startswith("2 of 3 evaluation prompts are also training prompts")


def test_notes_report_suspicious_settings() -> None:
    assert setting_notes(load_config("demo"), 6000) == []
    odd = load_config("demo", overrides=["learner.learning_rate=1", "rollout.prompts_per_step=1000"])
    rate, step = setting_notes(odd, 600)
    assert "learning_rate 1 is likely to destroy" in rate and "takes 1,000 prompts, but the data has only 600" in step
    assert setting_notes(odd, 0) == []
    [glued] = setting_notes(load_config("demo", ["data.prompt_suffix=Think first."]), 600)
    assert "does not begin with a space" in glued
    [updates] = setting_notes(load_config("demo", ["rollout.prompts_per_step=4", "learner.updates_per_step=8"]), 600)
    assert "8 updates per epoch, but 4 prompts allow at most 4" in updates


def test_notes_warn_about_lora_updates_lost_to_rounding_only_in_training() -> None:
    lora = ["learner.lora.rank=16", "learner.learning_rate=1e-6", "learner.updates_per_step=1"]
    rounded = load_run_config("demo", [*lora, "rollout.dtype=bfloat16"])
    [note] = setting_notes(rounded, 6000)
    assert "learner.learning_rate=1e-06" in note and "rollout.dtype=float32" in note
    assert setting_notes(rounded, 0) == []
    (slow,) = setting_notes(load_run_config("demo", [*lora, "rollout.dtype=float32"]), 6000)
    assert "suits full training" in slow


def test_missing_answer_column_note_suggests_the_nearest_name(tmp_path) -> None:
    path = tmp_path / "test.jsonl"
    path.write_text('{"prompt": "1+1", "solution": "2", "meta": {"gold": "2"}}\n')
    sources = [DataSource(path=str(path), columns={"answer": name}) for name in ("solution", "meta.gold", "solutions")]
    [note] = answer_notes(sources)
    assert "no column 'solutions'" in note and "Set columns.answer=solution " in note


def test_only_evaluation_data_needs_ground_truth(tmp_path) -> None:
    path = tmp_path / "test.jsonl"
    path.write_text('{"prompt": "1+1", "label": "2"}\n')
    sources = [DataSource(path=str(path))]
    assert answer_notes(sources) == []
    [note] = answer_notes([], sources)
    assert "no ground-truth answers were found" in note and "columns.answer" in note and "label" in note
    assert answer_notes([], sources * 3) == [f"{note} The same holds for 2 other data sets."]
    path.write_text('{"prompt": "1+1"}\n')
    assert answer_notes([], sources) == []
    path.write_text('{"prompt": "1+1", "Answer": "2"}\n')
    assert answer_notes([], sources) == []
    prepared = DataSource(path=str(Path(__file__).parents[4] / "data/demo/counting/test.parquet"))
    assert answer_notes([], [prepared]) == []  # Prepared data keeps its answers in a separate file.


ASKED = 'How many? Output the final answer after "####".'
BOX = " Put the final answer within \\boxed{}."


def plan_and_notes(folder: Path, *prompts: str, overrides: tuple[str, ...] = ()) -> tuple[str, str]:
    """Run the pre-run checks on the prompts. Return the plan's answer format line and all notes."""
    sources = [
        {"path": str(write_jsonl(folder / f"{index}.jsonl", [{"prompt": prompt}]))}
        for index, prompt in enumerate(prompts)
    ]
    words = [f"data.train={json.dumps(sources)}", "data.max_prompt_tokens=200", f"run.dir={folder / 'run'}"]
    config = load_run_config("counting", [*words, "evaluation.data=[]", *overrides])
    checked = preflight(config, new_run=False)
    [line] = [line for line in plan_lines(config, checked) if line.startswith("answer format")]
    return line, "\n".join(checked.notes)


def test_unreadable_answer_format_note_names_the_setting(tmp_path: Path) -> None:
    line, notes = plan_and_notes(tmp_path, ASKED)
    assert "####" in line and "does not read it" in line
    assert "voting.extractor=boxed cannot extract" in notes and "Set voting.extractor=auto" in notes


def test_each_source_is_checked_with_its_own_extractor(tmp_path: Path) -> None:
    own = "data.train.1.extractor=answer_tags"
    line, notes = plan_and_notes(tmp_path, "How many?", ASKED, overrides=("voting.extractor=auto", own))
    assert "no particular answer format, and voting.extractor needs none" in line
    assert "Set data.train.1.extractor=auto" in notes


PARAMETERS = 7_615_616_512
"""The number of parameters of Qwen2.5-7B."""
SIZES = {
    "model_type": "qwen2",
    "architectures": ["Qwen2ForCausalLM"],
    "hidden_size": 3584,
    "intermediate_size": 18944,
    "num_hidden_layers": 28,
    "num_attention_heads": 28,
    "num_key_value_heads": 4,
    "vocab_size": 152064,
    "tie_word_embeddings": False,
}


@pytest.fixture
def model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a model directory whose weights use no disk space. They form one tensor, whose name is not checked."""
    monkeypatch.setattr("quorum.orchestration.setup.checks.model_checks.check_tensors", lambda *_, **__: None)
    directory, num_bytes = shutil.copytree("data/demo/base", tmp_path / "model"), 2 * PARAMETERS
    (directory / "config.json").write_text(json.dumps(SIZES))
    entry = {"dtype": "BF16", "shape": [PARAMETERS], "data_offsets": [0, num_bytes]}
    header = json.dumps({"weights": entry}).encode()
    with (directory / "model.safetensors").open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.truncate(8 + len(header) + num_bytes)
    return directory


@pytest.fixture
def dry_run(tmp_path: Path, model: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that dry-runs the preset srt on simulated H200 GPUs, with ample disk and memory."""
    torch = pytest.importorskip("torch")
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage(4e12, 0, 4e12))
    monkeypatch.setattr("quorum.orchestration.planning.capacity.memory_bytes", lambda: (1e12, 1e12))
    monkeypatch.setenv("CC", "gcc")
    monkeypatch.setattr("sysconfig.get_path", lambda *_: str(tmp_path))
    (tmp_path / "Python.h").touch()
    (tmp_path / "prompts.jsonl").write_text("".join(f'{{"prompt": "{i} + {i} ="}}\n' for i in range(16)))

    def run(num_gpus: int, *words: str) -> tuple[int, str]:
        own_gpu(tmp_path / "bin", monkeypatch, count=num_gpus)
        monkeypatch.setattr(torch.cuda, "device_count", lambda: num_gpus)
        monkeypatch.setattr("quorum.orchestration.cluster.gpus.memory_bytes", lambda: (10**12, 10**12))
        paths = [
            f"model.path={model}",
            f"run.dir={tmp_path / 'run'}",
            f"data.train.0.path={tmp_path / 'prompts.jsonl'}",
        ]
        done = CliRunner().invoke(app, ["train", "srt", *paths, *words, "--dry-run"])
        return done.exit_code, done.output

    return run


def test_preset_too_large_for_one_gpu_is_rejected_with_a_fix(dry_run) -> None:
    code, output = dry_run(1)
    assert code == 4 and "sleeping engine need 173.3 GB" in output and "set learner.offload=optimizer" in output, output
    code, output = dry_run(1, "learner.offload=optimizer")
    assert code == 0 and "colocate: true" in output and "learner rank" in output, output


@pytest.mark.slow
def test_eight_gpus_are_colocated_and_slower_layouts_get_a_note(dry_run) -> None:
    code, output = dry_run(8, "rollout.prompts_per_step=4")  # The longest completion dominates a small step.
    assert code == 0 and "8 GPUs, each shared by a rank and a sampler worker" in output, output
    assert "num_samplers: 8" in output and "num_ranks: 8" in output
    fastest = "cluster.colocate=true rollout.num_samplers=2 learner.num_ranks=8"
    assert f"{fastest} rollout.tensor_parallel_size=4" in output
    assert "`quorum plan` estimates" not in dry_run(8, *fastest.split(), "rollout.tensor_parallel_size=4")[1]
    code, output = dry_run(8, "rollout.num_samplers=2", "rollout.tensor_parallel_size=2", "learner.num_ranks=4")
    assert code == 0 and "2 x (4 CPU, 2 GPU, 2 workers)" in output, output
    assert fastest in output


def test_resume_after_the_last_step_only_exports_the_model(tmp_path: Path) -> None:
    checked = Preflight(plan=None, model=None, train=prompts("a"), evaluation=None)  # type: ignore[arg-type]
    config = run_config(tmp_path / "run", run={"num_steps": 4}, learner={"zero_stage": 2})
    run = RunDir.create(config, checked.prompts_hash)
    save(checkpoints(run.path), 4)
    run.set_state("failed")
    run.close()
    assert resume_notes(run.path, config, checked.prompts_hash) == [
        "All 4 steps are complete. Only model/ and the report remain to be written."
    ]


def test_moved_run_resumes_in_its_new_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    RunDir.create(run_config(tmp_path / "run")).close()
    (tmp_path / "run").rename(tmp_path / "moved")
    found, path = config_of_run(None, [], tmp_path / "moved")
    assert path == tmp_path / "moved" == found.run_path
    monkeypatch.setenv("HOME", str(tmp_path))
    for itself in (tmp_path / "moved", "~/moved", f"'{tmp_path / 'moved'}'"):
        assert config_of_run(None, [f"run.dir={itself}"], tmp_path / "moved")[1] == path
    with pytest.raises(ConfigError, match="continues in its own directory"):
        config_of_run(None, [f"run.dir={tmp_path / 'other'}"], tmp_path / "moved")


def test_resume_with_the_same_command_keeps_earlier_overrides(tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text("model: {path: m}\ndata: {train: [{path: p}]}\nrun: {num_steps: 100}\n")
    words = [f"run.dir={tmp_path / 'run'}", "run.num_steps=3", "learner.learning_rate=3e-6"]
    RunDir.create(config_of_run(file, words, None)[0], "hash").close()
    assert config_of_run(file, [], tmp_path / "run")[0].run.num_steps == 3
    resumed, path = config_of_run(file, ["run.num_steps=5"], tmp_path / "run")
    assert (resumed.run.num_steps, resumed.learner.learning_rate, path) == (5, 3e-6, tmp_path / "run")
    RunDir.resume(tmp_path / "run", resumed).close()
    assert config_of_run(file, [], tmp_path / "run")[0].run.num_steps == 5
