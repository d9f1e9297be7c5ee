"""Tests of what a resume does after the run's models, held-out prompts or labels have changed."""

import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from safetensors.torch import load_file, save_file

from quorum.cli.train import train
from quorum.configs.load import load_config
from quorum.data import model_version
from quorum.data.model_version import weights_fingerprint
from quorum.errors import ConfigError, DataError
from quorum.orchestration.driver.callbacks import Callbacks
from quorum.orchestration.driver.training import run_training
from quorum.orchestration.records.evaluation_identity import record_evaluation_settings
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.resume import changed_data
from tests.support.defaults import DEFAULTS
from tests.support.integration.run_helpers import ROOT
from tests.support.kinds import others
from tests.support.settings_logs import make_earlier

BASE, OTHER = ROOT / "data/demo/base", ROOT / "data/demo/guessing"
FIRST, SECOND = "a" * 40, "b" * 40
CACHE = Path("cache")
RUN = Path("run")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / CACHE))
    write_sums("train.jsonl", range(30))
    write_sums("test.jsonl", range(30, 60))
    shutil.copytree(BASE, "base")


def write_sums(name, numbers, error=0, num_answered=100):
    rows = [{"prompt": f"1 + {number}"} for number in numbers]
    for row, number in zip(rows[:num_answered], numbers, strict=False):
        row["answer"] = 1 + number + error
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


def publish(model, commit):
    """Make `model` the newest commit of acme/adder in the Hub's cache, and return its folder there."""
    repository = CACHE.absolute() / "models--acme--adder"
    (repository / "refs").mkdir(parents=True, exist_ok=True)
    (repository / "refs/main").write_text(commit)
    return shutil.copytree(model, repository / "snapshots" / commit)


def words_for(model):
    data = ["data.train.0.path=train.jsonl", "evaluation.data.0.path=test.jsonl", "rollout.max_completion_tokens=24"]
    return [f"model.path={model}", "run.dir=run", "cluster.device=cpu", *data]


def start(source, words, resume=None):
    """Start or resume the run as far as its workers."""

    def no_workers(*_):
        raise NotImplementedError

    options = {"live": False, "times": None, "open_stack": no_workers, "callbacks": Callbacks()}
    with suppress(NotImplementedError), run_training(source, words, resume=resume, **options):
        pass


def resumed(*words, source=None):
    return check_run(source, words, RUN)


@pytest.mark.parametrize(
    ("preset", "given"), [(DEFAULTS, []), *others(("demo", []), ("demo", ["model.revision=main"]))]
)
def test_run_keeps_the_commit_that_it_started_with(preset, given, capsys):
    snapshot = publish(BASE, FIRST)
    train(preset, [*words_for("acme/adder"), *given], dry_run=True)
    assert f"acme/adder at commit {FIRST}" in capsys.readouterr().out
    start(preset, [*words_for("acme/adder"), *given])
    (publish(OTHER, SECOND) / "chat_template.jinja").write_text("Q: {{ messages[-1].content }}")
    for source, words in ((None, []), (preset, given), (None, [f"model.revision={FIRST}"])):
        assert resumed(*words, source=source).config.model.revision == FIRST
    for copy in (snapshot, "base"):
        assert not any("cannot check" in note for note in resumed(f"model.path={copy}").resume_notes)
    with pytest.raises(ConfigError, match=r"different values for model\.revision"):
        resumed(f"model.revision={SECOND}")
    assert load_config(RUN / "config.yaml").model.revision == FIRST
    assert load_config(RUN / "config.yaml", ["model.path=acme/other"]).model.revision is None


def test_older_run_may_name_its_commit_and_then_keeps_it():
    snapshot = publish(BASE, FIRST)
    start(DEFAULTS, words_for("acme/adder"))
    (RUN / "inputs.json").unlink()
    make_earlier(RUN)
    (RUN / "config.yaml").write_text((RUN / "config.yaml").read_text().replace(FIRST, "null"))
    publish(OTHER, SECOND)
    assert f"will keep to {SECOND}" in str(resumed().resume_notes)
    assert resumed(f"model.path={snapshot}").inputs.models["model.path"].commit == FIRST
    start(None, [f"model.revision={FIRST}"], RUN)
    assert stored_config(RUN).model.revision == resumed(source=DEFAULTS).config.model.revision == FIRST


@pytest.mark.parametrize(
    ("setting", "given"),
    [("model.path", []), *others(("learner.kl.reference", ["learner.kl.coefficient=0.1"]))],
)
def test_overwritten_folder_is_refused_but_a_copy_of_the_original_resumes(setting, given):
    shutil.copytree(BASE, "named")
    start(DEFAULTS, [*words_for("base"), *given, f"{setting}=named"])
    weights = load_file("named/model.safetensors")
    weights["model.norm.weight"][3] += 1
    save_file(weights, "named/model.safetensors", metadata={"format": "pt"})
    with pytest.raises(DataError, match=f"weights of {setting}=named differ"):
        resumed()
    resumed(f"{setting}={shutil.copytree(BASE, 'copy')}")


def test_fingerprint_ignores_the_files_of_the_tensors_and_reads_all_of_them(monkeypatch):
    monkeypatch.setattr(model_version, "WINDOW_BYTES", 64)
    monkeypatch.setattr(model_version, "NUM_WINDOWS", 1)
    weights, folder = load_file(BASE / "model.safetensors"), Path("shards")
    folder.mkdir()

    def fingerprint(tensors):
        for part in (0, 1):
            save_file(dict(list(tensors.items())[part::2]), folder / f"part-{part}.safetensors")
        return weights_fingerprint(folder)

    assert fingerprint(weights) == weights_fingerprint(BASE)
    edited = {fingerprint(weights | {name: weights[name] + 1}) for name in weights}
    assert len(edited - {weights_fingerprint(BASE)}) == len(weights)


def test_other_held_out_prompts_announce_a_second_curve(monkeypatch):
    start(DEFAULTS, words_for("base"))
    record_evaluation_settings(RUN, 0, resumed().checked.evaluation.prompts, how=None)
    monkeypatch.setattr(changed_data, "checkpoint_steps", lambda path: [2])
    assert "held-out" not in str(resumed().resume_notes)
    write_sums("test.jsonl", range(30, 61))
    assert "held-out prompts in test.jsonl differ" in str(resumed().resume_notes)
    assert "base model is evaluated again" in str(resumed().resume_notes)


def test_changed_training_labels_are_announced_once():
    start(DEFAULTS, [*words_for("base"), "voting.labels=ground_truth"])
    assert "have changed" not in str(resumed().checked.notes)
    write_sums("train.jsonl", range(30), error=1)
    assert "labels that voting.labels supplies have changed" in str(resumed().checked.notes)
    start(None, [], RUN)
    assert "have changed" not in str(resumed().checked.notes)


@pytest.mark.parametrize("is_faulty", [True, *others(False)])
def test_dry_run_names_the_labels_and_warns_of_few_answers_records_and_a_long_warm_up(is_faulty, capsys, caplog):
    if is_faulty:
        write_sums("test.jsonl", range(30, 60), num_answered=2)
        rows = [{"prompt": f"1 + {n}", "answer": {"solution_text": "1", f"secret{n}": 1}} for n in range(30)]
        rows.append({"prompt": "2 + 2", "answer": "4"})  # Without a readable answer, the run is refused.
        Path("train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = ["voting.labels=ground_truth", "run.num_steps=5", "learner.updates_per_step=2"]
    train(DEFAULTS, [*words_for("base"), *words, f"learner.warmup_steps={10 + is_faulty}"], dry_run=True)
    text = capsys.readouterr().out + caplog.text
    assert "on ground-truth answers" in text and "10 updates at" in text and "secret" not in text
    for warning in ("With fewer than 10 answers", "record with the fields solution_text,", "the run's 10 updates"):
        assert (warning in text) == is_faulty
