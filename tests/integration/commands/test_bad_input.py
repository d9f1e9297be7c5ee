"""Tests that invalid input gives a message with a fix and the right exit code, before anything starts."""

from __future__ import annotations

import json
import shutil
import socket
from pathlib import Path

import pytest

from quorum.cli.doctor import FIRST_RUN
from quorum.cli.main import run
from tests.support.own_gpu import own_gpu

pytestmark = [pytest.mark.timeout(120)]

pytest.importorskip("transformers")


@pytest.fixture
def prompts(tmp_path: Path) -> Path:
    path = tmp_path / "prompts.jsonl"
    path.write_text("".join(json.dumps({"prompt": f"{i}+1=", "answer": str(i + 1)}) + "\n" for i in range(8)))
    return path


def quorum(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str]:
    """Run a command in this process with --dry-run, and return its exit code and stderr."""
    with pytest.raises(SystemExit) as ended:
        run(list(arguments))
    return int(ended.value.code or 0), capsys.readouterr().err


def train(tmp_path: Path, prompts: Path, *overrides: str) -> list[str]:
    words = [f"run.dir={tmp_path / 'run'}", f"data.train=[{{path: {prompts}}}]", "evaluation.data=[]"]
    return ["train", "demo", "--dry-run", *words, *overrides]


def check(found: tuple[int, str], code: int, *fragments: str) -> None:
    assert found[0] == code, found[1]
    for fragment in fragments:
        assert fragment in found[1], f"{fragment!r} is not in: {found[1]}"
    assert "Traceback" not in found[1]
    assert found[1].startswith("quorum: error:")


@pytest.mark.parametrize(
    ("words", "code", "named"),
    [
        (["data.train.0.columns.prompt=question"], 3, "question"),
        (["data.max_prompt_tokens=2", "data.on_long_prompt=error"], 3, "limit is 2"),
        (["data.max_prompt_tokens=1024", "rollout.max_completion_tokens=3072"], 2, "3,072"),
        (["rollout.engine={name: vllm, options: {max_num_seq: 4}}"], 2, "max_num_seqs"),
        (["learner.num_ranks=7", "learner.sequence_parallel_size=7"], 2, "learner.sequence_parallel_size"),
    ],
)
def test_a_setting_that_cannot_be_met_is_named(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str], words: list[str], code: int, named: str
) -> None:
    check(quorum(capsys, *train(tmp_path, prompts, *words)), code, named)


@pytest.mark.parametrize(("text", "named"), [(None, ""), ("", ""), ('{"prompt": "1+1="}\n{"prompt": \n', "2")])
def test_data_that_is_missing_empty_or_unreadable_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str | None, named: str
) -> None:
    path = tmp_path / "prompts.jsonl"
    if text is not None:
        path.write_text(text)
    check(quorum(capsys, *train(tmp_path, path)), 3, str(path), named)


@pytest.mark.parametrize(("missing", "named"), [("*.safetensors", "weights"), ("tokenizer*", "tokenizer")])
def test_incomplete_model_directory_is_named(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str], missing: str, named: str
) -> None:
    bare = tmp_path / "bare"
    shutil.copytree("data/demo/base", bare, ignore=shutil.ignore_patterns(missing))
    check(quorum(capsys, *train(tmp_path, prompts, f"model.path={bare}")), 3, str(bare), named)


def test_every_problem_is_reported_at_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "run/taken").mkdir(parents=True)
    words = train(tmp_path, tmp_path / "nowhere.jsonl", "rollout.max_completion_tokens=4000")
    check(quorum(capsys, *words), 2, "run.dir=", "4,000", "nowhere.jsonl")


@pytest.mark.parametrize(
    ("words", "code", "named"),
    [(["train", "--resume", "none"], 3, "none"), (["train"], 2, "preset"), (["train", "demmo"], 2, "demo")],
)
def test_configuration_with_nothing_to_train_is_refused(
    capsys: pytest.CaptureFixture[str], words: list[str], code: int, named: str
) -> None:
    check(quorum(capsys, *words), code, named)


@pytest.mark.stack
@pytest.mark.xdist_group("engine")
def test_features_that_the_cpu_engine_lacks_are_refused(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["cluster.device=cpu", "rollout.engine={name: vllm, options: {speculative_config: {method: ngram}}}"]
    check(quorum(capsys, *train(tmp_path, prompts, *words)), 2, "speculative_config")


def test_a_quantized_model_is_refused_wherever_a_rank_would_load_it(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    quantized = tmp_path / "openai" / "gpt-oss-20b"
    shutil.copytree("data/demo/base", quantized)
    config = json.loads((quantized / "config.json").read_text())
    (quantized / "config.json").write_text(json.dumps(config | {"quantization_config": {"quant_method": "mxfp4"}}))
    for setting in ("model.path", "learner.critic.model", "learner.kl.reference"):
        found = quorum(capsys, *train(tmp_path, prompts, f"{setting}={quantized}"))
        check(found, 3, str(quantized), "mxfp4", "unsloth/gpt-oss-20b-BF16")
    with pytest.raises(SystemExit) as ended:  # A rollout-only run accepts the quantized model.
        run(train(tmp_path, prompts, f"model.path={quantized}", "run.mode=rollout_only"))
    assert not ended.value.code


def test_preflight_doctor_and_install_report_the_same_problems(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    own_gpu(tmp_path / "bin", monkeypatch, driver="550.54.15", path="")
    monkeypatch.delenv("CC", raising=False)
    # torch counts GPUs through NVML, even with an outdated driver.
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    words = train(tmp_path, tmp_path / "nowhere.jsonl", "cluster.device=cuda")
    said = {"train": quorum(capsys, *words)[1]}
    for command in (["doctor"], ["install", "cuda"]):
        with pytest.raises(SystemExit):
            run(command)
        said[command[0]] = capsys.readouterr().out
    for text in said.values():
        assert "550.54.15; CUDA 13 needs 580" in text and "no gcc or clang" in text
        assert "cuda-drivers" in text and "apt-get install gcc" in text
    assert "nowhere.jsonl" in said["train"]


def test_the_first_run_that_doctor_names_fits_a_machine_with_one_gpu(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    own_gpu(tmp_path / "bin", monkeypatch)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setenv("CC", "gcc")
    monkeypatch.setattr("sysconfig.get_path", lambda *_: str(tmp_path))
    (tmp_path / "Python.h").touch()
    with pytest.raises(SystemExit):
        run(["doctor"])
    assert (
        FIRST_RUN["cuda"] in capsys.readouterr().out
        and FIRST_RUN["cuda"] in Path("docs/how-to/use-gpus.md").read_text()
    )
    with pytest.raises(SystemExit) as ended:
        run([*FIRST_RUN["cuda"].split()[1:], f"run.dir={tmp_path / 'run'}", "--dry-run"])
    assert not ended.value.code and "1 GPU, each shared by a rank and a sampler worker" in capsys.readouterr().out


def test_a_port_in_use_is_named(tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen(1)
        port = taken.getsockname()[1]
        check(quorum(capsys, *train(tmp_path, prompts, f"sync.port={port}")), 4, str(port), "sync.port")


def test_a_model_that_states_no_limits_is_accepted(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    free = tmp_path / "free"
    shutil.copytree("data/demo/base", free)
    settings = json.loads((free / "config.json").read_text())
    del settings["max_position_embeddings"], settings["num_attention_heads"]
    (free / "config.json").write_text(json.dumps(settings))
    (free / "model.safetensors").unlink()  # These weights do not fit the new configuration.
    (free / "pytorch_model.bin").touch()
    with pytest.raises(SystemExit) as ended:
        run(train(tmp_path, prompts, f"model.path={free}"))
    assert not ended.value.code, capsys.readouterr().err


def begun_run(tmp_path: Path, prompts: Path) -> Path:
    """Return the directory of a run on `prompts`, as a killed driver would leave it."""
    from quorum.orchestration.config_loader import load_run_config
    from quorum.orchestration.records.run_dir import RunDir
    from tests.support.resolving import preflight

    words = [word for word in train(tmp_path, prompts)[3:]]
    config = load_run_config("demo", words)
    made = RunDir.create(config, preflight(config, new_run=True).train.content_hash())
    made.close()
    return made.path


def test_resuming_with_other_prompts_is_refused(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    begun = begun_run(tmp_path, prompts)
    before = (begun / "run.json").read_bytes()
    with prompts.open("a") as file:
        file.write(json.dumps({"prompt": "9+9="}) + "\n")
    check(quorum(capsys, "train", "--resume", str(begun)), 3, "differ from those that run", "data.train")
    assert (begun / "run.json").read_bytes() == before


def test_resuming_with_another_number_of_ranks_says_what_that_changes(tmp_path: Path, prompts: Path) -> None:
    from quorum.orchestration.setup.resume.config import resume_notes
    from tests.support.resolving import config_of_run, preflight

    begun = begun_run(tmp_path, prompts)
    learner = begun / "checkpoints" / "step-000002" / "learner"
    learner.mkdir(parents=True)
    (learner / "manifest.json").write_text(json.dumps({"num_ranks": 2, "zero_stage": 2, "files": {}}))
    state = {"step": 2, "next_group_id": 128, "version": 2, "branch": 0, "num_empty_steps": 0, "num_updates": 2}
    (learner.parent / "state.json").write_text(json.dumps(state | {"identity_hash": ""}))
    (learner.parent.parent / "latest").write_text("step-000002\n")
    changed, path = config_of_run(None, ["learner.num_ranks=3"], begun)
    assert path is not None
    notes = resume_notes(path, changed, preflight(changed, new_run=False).prompts_hash)
    assert notes[0] == "Changing learner.num_ranks ends bitwise reproducibility with the original run."
    assert "from 2 ranks at ZeRO stage 2 to 3 ranks at stage" in notes[1]


def test_resuming_a_finished_run_explains_how_to_extend_it(
    tmp_path: Path, prompts: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    begun = begun_run(tmp_path, prompts)
    checkpoint = begun / "checkpoints" / "step-000048"
    checkpoint.mkdir()
    state = {"step": 48, "next_group_id": 3072, "version": 48, "branch": 0, "num_empty_steps": 0, "num_updates": 48}
    (checkpoint / "state.json").write_text(json.dumps(state | {"identity_hash": ""}))
    (checkpoint.parent / "latest").write_text("step-000048\n")
    info = json.loads((begun / "run.json").read_text())
    (begun / "run.json").write_text(json.dumps(info | {"state": "done"}))
    check(quorum(capsys, "train", "--resume", str(begun)), 2, "has completed 48 steps", "run.num_steps")
