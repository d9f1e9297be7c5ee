"""Tests that a stored run keeps its held-out prompts, and is resumed only with the data that it started with."""

import json
import re
from pathlib import Path

import pytest

import quorum
from quorum.configs import trust
from quorum.configs.sections import changed
from quorum.data.ground_truth.references import load_references
from quorum.data.model_files import load_tokenizer
from quorum.data.sources import holdout
from quorum.data.sources.stored_questions import has_words_of
from quorum.errors import DataError
from quorum.inputs.options import with_options
from quorum.offline.review import _AnswerSource
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.inputs import load_run_prompts
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from quorum.orchestration.setup.resume.run_split import with_split_ids
from quorum.orchestration.setup.resume.same_data import check_same_prompts, stored_prompts
from quorum.types import Role
from tests.support.stored_run import extract

pytest.importorskip("transformers")

RUN, DATA = Path("runs/a"), Path("mine.csv")
MACHINE = Machine("cpu", has_bfloat16=False)


@pytest.fixture(autouse=True)
def old_run(tmp_path, monkeypatch):
    """Unpack a run of 0.5 that holds out 5 of the 50 questions in mine.csv."""
    extract(Path(__file__).parents[3] / "data/releases/bba2ffc.tar.gz", tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv(trust.TRUSTED, "")
    Path("my_parts.py").write_text("def score_batch(completions, **columns):\n    return [0] * len(completions)\n")
    trust.agree(trust.needs(stored_config(RUN), RUN.absolute()))


def add_context(text="Note"):
    """Add a column that 0.5 ignored. Today it is part of the question, which gives the question another hash."""
    header, *rows = DATA.read_text().splitlines()
    DATA.write_text("\n".join([f"{header},context", *(f"{row},{text}" for row in rows)]) + "\n")


def parts(config):
    tokenizer = load_tokenizer(config.model)
    return [load_run_prompts(config, sources, tokenizer) for sources in (config.data.train, config.evaluation.data)]


def ids(config):
    return [set(part.column("prompt_id")) for part in parts(config)]


def resumed(path, *overrides):
    """Return the configuration of a resume that has passed the check of its data."""
    config = resolve(None, overrides, MACHINE, resume=path).config
    check_same_prompts(path, config, parts(config)[0].content_hash())
    return with_split_ids(config)


def start(*overrides):
    """Create a run of today on the old run's data. Return its directory and the IDs of both parts."""
    sources = [f"data.train=[{{path: {DATA}, part: train}}]", f"evaluation.data=[{{path: {DATA}, part: held_out}}]"]
    words = ["run.dir=new", "model.path=base", "data.max_prompt_tokens=200", *sources, *overrides]
    config = quorum.load_config("replication", words)
    RunDir.create(with_split_ids(config), parts(config)[0].content_hash()).close()
    return Path("new"), ids(config)


def stored_ids(path):
    [entry] = json.loads((path / "split.json").read_text())["held_out"]
    return set(entry["prompt_ids"])


def test_old_run_keeps_its_split_although_its_questions_gain_a_passage():
    add_context()
    evaluated = set(stored_prompts(RUN, Role.EVAL))
    _, (_, todays) = start()
    assert todays.isdisjoint(evaluated)
    config = resumed(RUN)
    train, held_out = ids(config)
    assert held_out == evaluated and len(train) == 45 and train.isdisjoint(evaluated)
    assert all(text.startswith("Note") for text in parts(config)[0].column("text"))
    assert not (RUN / "split.json").exists()
    RunDir.resume(RUN, config, prompts_hash=parts(config)[0].content_hash()).close()
    assert stored_ids(RUN) == evaluated
    (RUN / "groups/eval-step-000000.b00.i00.parquet").unlink()
    assert ids(resumed(RUN)) == [train, held_out]


def test_old_run_resumes_with_its_split_once_its_file_is_saved_as_utf8():
    text, evaluated = DATA.read_text(), set(stored_prompts(RUN, Role.EVAL))
    DATA.write_text(text, "utf-16")
    with pytest.raises(DataError, match="mine.csv: not UTF-8 text"):
        resumed(RUN)
    DATA.write_text(text, "utf-8-sig")
    train, held_out = ids(resumed(RUN))
    assert held_out == evaluated and len(train) == 45 and train.isdisjoint(evaluated)


def test_question_is_recognized_in_a_prompt_that_was_decoded_wrongly():
    question = "What is 12 × π?"
    stored = question.encode("gbk").decode("cp1252")
    assert has_words_of(stored, question) and not has_words_of(stored, question.replace("12", "13"))


def test_readers_of_an_old_run_find_its_held_out_prompts():
    add_context()
    config, evaluated = stored_config(RUN), stored_prompts(RUN, Role.EVAL)
    references = load_references(config.evaluation.data, config.voting)
    assert ids(config)[1] == set(evaluated) and all(map(references.get, evaluated))


def test_review_of_an_old_run_takes_its_prompts_from_the_stored_evaluation():
    add_context()
    evaluation = RUN / "groups/eval-step-000000.b00.i00.parquet"
    evaluation.with_name(evaluation.name.replace("eval", "greedy")).write_bytes(evaluation.read_bytes())
    replies = _AnswerSource(RUN.absolute(), None, (), pytest.fail).replies({})
    assert {prompt.prompt_id: prompt.text for prompt in replies[0].answers} == stored_prompts(RUN, Role.EVAL)


def test_old_run_with_unchanged_prompts_keeps_held_out_prompts_that_it_never_evaluated():
    evaluated = set(stored_prompts(RUN, Role.EVAL))
    (RUN / "groups/eval-step-000000.b00.i00.parquet").write_bytes(b"")  # Today's split needs no evaluation.
    assert ids(resumed(RUN))[1] == evaluated


def test_copy_of_a_held_out_question_stays_out_of_training():
    question = next(iter(stored_prompts(RUN, Role.EVAL).values()))
    DATA.write_text(f"{DATA.read_text()}{question.upper()},1\n")
    add_context()
    train, held_out = ids(resumed(RUN))
    assert (len(train), len(held_out)) == (45, 5)


@pytest.mark.parametrize("role", [Role.TRAIN, Role.EVAL])
def test_old_run_is_refused_after_an_edit_of_a_question(role):
    add_context()
    question = next(iter(stored_prompts(RUN, role).values()))
    DATA.write_text(DATA.read_text().replace(question, re.sub(r"\d\.", ".", question)))
    with pytest.raises(DataError, match="differ from those that run"):
        resumed(RUN)


def test_old_run_is_refused_after_a_row_is_added():
    DATA.write_text(f"{DATA.read_text()}Add 123.,6\n")
    with pytest.raises(DataError, match="differ from those that run"):
        resumed(RUN)


def test_old_run_gets_a_limit_that_its_longer_prompts_fit():
    add_context("A passage that is longer than the limit")
    run = resolve(None, [], MACHINE, resume=RUN)
    train, held_out = parts(run.config)
    assert (len(train.prompts), len(held_out.prompts)) == (45, 5)
    assert f"data.max_prompt_tokens={train.longest}" in [choice.override for choice in run.choices]


def test_new_run_keeps_its_split_when_the_rule_changes(monkeypatch):
    path, before = start()
    assert stored_ids(path) == before[1]
    monkeypatch.setattr(holdout, "FRACTION", 0.3)
    assert ids(stored_config(path)) == ids(resumed(path)) == before


def test_split_follows_the_id_column():
    header, *rows = DATA.read_text().splitlines()
    lines = [f"{header},key", *(f"{row},k{number}" for number, row in enumerate(rows))]
    DATA.write_text("\n".join(lines))
    path, before = start("data.train.0.columns.id=key", "evaluation.data.0.columns.id=key")
    DATA.write_text("\n".join([lines[0], *reversed(lines[1:])]))
    assert stored_ids(path) == before[1] and ids(stored_config(path)) == before


@pytest.mark.parametrize("is_own", [False, True])
def test_other_extractor_is_accepted_but_hides_no_edit(is_own):
    DATA.write_text(DATA.read_text().replace(".,", ". Give the sum after ####.,"))
    path, _ = start("voting.extractor=auto", r"data.prompt_suffix=' Put the final answer within \boxed{}.'")
    stored = stored_config(path)
    own = {"data.train": (changed(stored.data.train[0], {"extractor": "boxed"}),)}
    config = changed(stored, own if is_own else {"voting.extractor.name": "boxed"})
    assert parts(config)[0].content_hash() != parts(stored)[0].content_hash()
    check_same_prompts(path, config, parts(config)[0].content_hash())
    DATA.write_text(DATA.read_text().replace("the sum", "it"))
    with pytest.raises(DataError, match="differ from those that run"):
        check_same_prompts(path, config, parts(config)[0].content_hash())


@pytest.mark.parametrize(
    ("prompt", "question", "is_same"),
    [("Is x \neq 0?", r"Is x \neq 0?", True), ("1 + 2", "1 - 2", False), ("2 from 3", "3 from 2", False)],
)
def test_stored_prompt_is_recognized_by_its_words(prompt, question, is_same):
    assert has_words_of(prompt, question) == is_same


@pytest.mark.slow
def test_checked_run_carries_the_split_that_its_directory_stores():
    model = str(Path(__file__).parents[4] / "data/demo/base")
    words = with_options(
        "replication", ["run.dir=new", "cluster.device=cpu"], model=model, data=str(DATA), is_resumed=False
    )
    run = check_run("replication", [*words, "rollout.max_completion_tokens=8", "data.max_prompt_tokens=24"])
    RunDir.create(run.config, run.checked.prompts_hash).close()
    assert stored_ids(Path("new")) == set(run.checked.evaluation.column("prompt_id"))
    assert check_run(None, [], "new").checked.prompts_hash == run.checked.prompts_hash
