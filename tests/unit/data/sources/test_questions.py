"""The model gets the whole question, and the ground truth names the choice that the model sees."""

import csv
import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from quorum.cli.main import run
from quorum.configs.schema import DataSection, DataSource, VotingSection
from quorum.data.ground_truth.references import load_references
from quorum.data.prompts.loading import load_prompts
from quorum.errors import DataError

Q, BIRDS = "Which is a bird?", ["trout", "otter", "wren"]
ASKED = f"{Q}\nA. trout\nB. otter\nC. wren"
RECORDS = [{"label": label, "text": text} for label, text in zip("ABC", BIRDS, strict=True)]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tokenize(texts, **_):
    return {"input_ids": [list(text.encode()) for text in texts]}


def as_numpy(value):
    if isinstance(value, dict):
        return {key: as_numpy(one) for key, one in value.items()}
    return np.array(value, dtype=object) if isinstance(value, list) else value


def save(rows, form="jsonl", **options):
    path = Path(f"data.{form}")
    if form == "jsonl":
        path.write_text("\n".join(map(json.dumps, rows)))
    elif form == "parquet":
        parquet.write_table(pa.Table.from_pylist(rows), path)
    else:
        write = {"json.csv": json.dumps, "python.csv": repr, "numpy.csv": as_numpy}[form]
        cells = [[write(one) if isinstance(one, list | dict) else one for one in row.values()] for row in rows]
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([list(rows[0]), *cells])
    return DataSource(path=str(path), **options)


def load(*sources):
    return load_prompts(sources, DataSection(train=sources), tokenize, max_prompt_tokens=9999)


def read(*sources, voting=None):
    references = load_references(sources, voting)
    return [(one.text, references.accepted(one.prompt_id)) for one in load(*sources).prompts]


def spread(*names):
    return dict(zip(names, BIRDS, strict=True))


FORMS = ("jsonl", "parquet", "json.csv", "python.csv", "numpy.csv")
LAYOUTS = {
    "mmlu": {"question": Q, "choices": BIRDS, "answer": 2},
    "mmlu_pro": {"question": Q, "options": BIRDS, "answer": "C", "answer_index": 2},
    "arc": {"question": Q, "choices": {"text": BIRDS, "label": list("ABC")}, "answerKey": "C"},
    "arc_numbered": {"question": Q, "choices": {"text": BIRDS, "label": list("123")}, "answerKey": "3"},
    "openbookqa": {"question_stem": Q, "choices": {"text": BIRDS, "label": list("ABC")}, "answerKey": "C"},
    "nested": {"question": {"stem": Q, "choices": RECORDS[::-1]}, "answerKey": "C"},
    "aqua": {"question": Q, "options": ["A)trout", "B)otter", "C)wren"], "correct": "C"},
    "agieval": {
        "passage": None,
        "question": Q,
        "options": ["(A)trout", "(B)otter", "(C)wren"],
        "label": "C",
        "answer": None,
    },
    "mathqa": {"Problem": Q, "options": "a ) trout , b ) otter , c ) wren", "correct": "c"},
    "hellaswag": {"ctx": Q, "endings": BIRDS, "label": "2"},
    "piqa": {"goal": Q, **spread("sol1", "sol2", "sol3"), "label": 2},
    "medmcqa": {"question": Q, **spread("opa", "opb", "opc"), "opd": None, "cop": 3},
    "medqa": {"question": Q, "options": spread(*"ABC"), "answer": "Wren"},
    "letters": {"Question": Q, **spread(*"ABC"), "Answer": "(C)"},
    "sheet": {"Question": Q, **spread("Option A", "Option B", "Option C"), "Correct Answer": "Option C"},
    "listed": {"query": ASKED, "choices": BIRDS, "gold": [2]},
    "chat": {"prompt": [{"role": "user", "content": Q}], "choices": BIRDS, "answer": "C. wren"},
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_published_layouts_give_lettered_choices_and_the_right_letter(name):
    for form in FORMS:
        source = save([LAYOUTS[name]], form)
        assert read(source) == [(ASKED, ("C", "wren"))], form
        assert load(source).facts.notes == (), form


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"question": "Wet?", "passage": "It rains.", "answer": True}, "It rains.\n\nWet?"),
        (
            {"question": Q, "article": "A trout, otter or wren.", "options": BIRDS},
            f"A trout, otter or wren.\n\n{ASKED}",
        ),
        ({"Body": "Al has 3.", "Question": "How many?", "Equation": "3"}, "Al has 3.\n\nHow many?"),
        ({"question": "Wet?", "context": {"contexts": ["Rain.", "Hail."], "guess": ["yes"]}}, "Rain.\nHail.\n\nWet?"),
        ({"question": "Who?", "context": {"title": ["T"], "sentences": [["Al.", " Bo."]]}}, "T\nAl. Bo.\n\nWho?"),
        ({"question": "Who?", "table": [["name", "age"], ["Al", "3"]]}, "name | age\nAl | 3\n\nWho?"),
        ({"question": "It rains. Wet?", "context": "It  rains."}, "It rains. Wet?"),
        ({"instruction": "Sum up.", "context": "Rain.", "response": "Wet."}, "Sum up.\n\nRain."),
        ({"instruction": "Add 0.", "input": 0, "system": "Be brief."}, "Be brief.\n\nAdd 0.\n\n0"),
        ({"instruction": "Add up.", "input": "", "text": "Add up. Response: 3"}, "Add up."),
        ({"instruction": "Add up.", "text": "Add up. Response: 3"}, "Add up."),
        ({"instruction": "Positive?", "text": "Cold soup."}, "Positive?\n\nCold soup."),
        ({"instruction": "Add.", "instances": [{"input": "1, 2", "output": "3"}]}, "Add.\n\n1, 2"),
        ({"prompt": "Add 17.", "input": "7"}, "Add 17.\n\n7"),
        ({"question": "1, 2", "instruction": "Add."}, "Add.\n\n1, 2"),
        (
            {"sentence": "Al beat Bo, so _ won.", "option1": "Al", "option2": "Bo"},
            "Al beat Bo, so _ won.\nA. Al\nB. Bo",
        ),
        ({"question": "1 * 2?\nAnswer:", "choices": [1, -2]}, "1 * 2?\nA. 1\nB. -2\nAnswer:"),
        ({"question": "Half?", "choices": ["1.5", "2.5 (it's odd)"]}, "Half?\nA. 1.5\nB. 2.5 (it's odd)"),
        ({"question": "1 + 2 + 3?", "a": 1, "b": 2, "c": 3}, "1 + 2 + 3?"),
        ({"prompt": "[INST] Bird? [/INST]", "choices": BIRDS}, "[INST] Bird? [/INST]"),
    ],
)
def test_missing_parts_are_added_once(row, prompt):
    assert [read(save([row], form))[0][0] for form in FORMS] == [prompt] * len(FORMS)


@pytest.mark.parametrize(
    ("prompt", "accepted"),
    [
        ("Bird? (a) wren (b) trout (c) otter", ("B", "trout")),
        ("Bird?\n1. trout\n2. otter\n3. wren", ("1", "trout")),
        ("Bird?\n- trout\n- otter\n- wren", ("trout",)),
        ("Is it a trout, an otter or a wren?", ("trout",)),
    ],
)
def test_prompt_that_lists_its_choices_keeps_its_text_and_labels(prompt, accepted):
    assert read(save([{"prompt": prompt, "choices": BIRDS, "answer": 0}])) == [(prompt, accepted)]


@pytest.mark.parametrize(
    "layout",
    [
        lambda right, a, b: {"question": Q, "distractor1": a, "distractor2": b, "correct_answer": right},
        lambda right, a, b: {"Question": Q, "Correct Answer": right, "Incorrect Answer 1": a, "Incorrect Answer 2": b},
        lambda right, a, b: {"input": Q, "target_scores": {right: 1, a: 0, b: 0}},
        lambda right, a, b: {"inputs": Q, "multiple_choice_targets": [right, a, b], "targets": [right]},
        lambda right, a, b: {"question": Q, "mc1_targets": {"choices": [right, a, b], "labels": [1, 0, 0]}},
    ],
)
def test_prompt_is_the_same_whichever_choice_is_correct(layout):
    for form in FORMS:
        found = read(save([layout(*BIRDS[n:], *BIRDS[:n]) for n in range(3)], form))
        assert len({prompt for prompt, _ in found}) == 1
        for right, (prompt, (letter, text)) in zip(BIRDS, found, strict=True):
            assert text == right and f"\n{letter}. {right}" in prompt


@pytest.mark.parametrize(
    ("choices", "cells", "letters", "warning"),
    [
        (BIRDS, [1, 0, -1], ["B", "A", None], ""),
        (BIRDS, [1.0, 3.0], ["A", "C"], ""),
        (["2", "1", "7"], [2, 0], ["C", "A"], ""),
        ([2, 1, 7], [2, 7], ["A", "C"], ""),
        (["AA", "Aa", "aa"], ["aa", "Aa"], ["C", "B"], ""),
        (BIRDS, [1, 2], ["B", "C"], "could also be an index from 1"),
        (BIRDS, ["wren", "owl"], ["C", "owl"], "matches none of the choices"),
    ],
)
def test_whole_column_decides_how_an_answer_is_read(choices, cells, letters, warning, caplog):
    rows = [{"question": Q, "choices": choices, "answer": cell} for cell in cells]
    assert [next(iter(accepted), None) for _, accepted in read(save(rows))] == letters
    assert read(save(rows, size=1))[0][1][0] == letters[0]
    assert warning in caplog.text and bool(warning) == bool(caplog.text)


def test_choice_that_looks_like_another_label_is_not_accepted():
    assert read(save([{"question": "Blood type?", "choices": ["B", "O", "A"], "answer": 0}]))[0][1] == ("A",)


def test_class_labels_become_their_names():
    datasets = pytest.importorskip("datasets")
    data = datasets.Dataset.from_dict({"text": ["a", "b", "c"], "label": [1, 0, -1]})
    data = data.cast_column("label", datasets.ClassLabel(names=["bad", "good"]))
    data.save_to_disk("saved")
    data.to_parquet("saved.parquet")
    voting = VotingSection(extractor={"name": "label", "options": {"classes": ["Good", "Bad"]}})
    for source in (DataSource(path="saved"), DataSource(path="saved.parquet")):
        assert read(source) == [("a", ("good", "1")), ("b", ("bad", "0")), ("c", ())]
        assert read(source, voting=voting) == [("a", ("Good",)), ("b", ("Bad",)), ("c", ())]


@pytest.mark.parametrize("name", ["mmlu", "nested", "hellaswag"])
def test_prepared_copy_has_the_same_question_and_answers(name):
    with pytest.raises(SystemExit, match="0"):
        run(["data", "prepare", "mine", "--from", save([LAYOUTS[name]]).path])
    assert read(DataSource(path="prepared/mine.parquet")) == [(ASKED, ("C", "wren"))]


def test_passage_that_is_shown_only_in_part_is_named():
    [note] = load(save([{"question": Q, "context": {"title": "Birds", "abstract": "They fly."}}])).facts.notes
    assert "column 'context'" in note


def test_commas_in_a_list_are_not_taken_for_the_separator():
    Path("sheet.csv").write_text(f"ctx;endings;label\n{Q};{[*BIRDS, 'eel']};0E+00")
    assert read(DataSource(path="sheet.csv")) == [(f"{ASKED}\nD. eel", ("A", "trout"))]


def test_each_source_finds_its_own_answer_column():
    empty = save([{"question": Q, "answer": None, "label": "C"}], "json.csv")
    assert read(save([LAYOUTS["mmlu"]]), empty)[1] == (Q, ("C",))
    assert read(save([LAYOUTS["mmlu"]]), save([LAYOUTS["arc"]], "parquet")) == [(ASKED, ("C", "wren"))] * 2


def test_configured_field_gets_the_choices_beside_it_and_other_text_is_named():
    row = {"question": {"stem": Q, "choices": RECORDS, "hint": "It flies."}, "Topic": "zoo", "year": 1, "answer": "C"}
    prompts = load(save([row], columns={"prompt": "question.stem"}))
    assert prompts.prompts[0].text == ASKED
    assert "text columns: 'question.hint', 'Topic'. " in prompts.facts.notes[0]


@pytest.mark.parametrize(("column", "columns"), [("input", {}), ("task", {"prompt": "task", "answer": "target"})])
def test_examples_are_found_beside_a_tasks_description(column, columns):
    assert read(save([{"name": "x", "examples": [{column: Q, "target": "wren"}]}], columns=columns)) == [(Q, ("wren",))]


@pytest.mark.parametrize(
    ("template", "row", "expected"),
    [
        ("{question}", LAYOUTS["mmlu"], (Q, ("wren",))),
        ("{question}\n{choices}", LAYOUTS["medmcqa"], (ASKED, ("C", "wren"))),
        ("{prompt}\n{choices}", LAYOUTS["chat"], (ASKED, ("C", "wren"))),
        ("{q.0}\n{alts:choices}", {"q": [Q], "Alts": BIRDS, "label": 2}, (ASKED, ("C", "wren"))),
        ("{instruction}\n\n{input}", {"instruction": "Go.", "input": "", "system": "Hi."}, ("Go.", ())),
        (r"{nums} {target} \boxed{} {{x}}", {"nums": [1], "target": "{nums}"}, (r"[1] {nums} \boxed{} {x}", ())),
    ],
)
def test_template_combines_columns(template, row, expected):
    assert read(save([row] * 2, prompt_template=template)) == [expected] * 2


@pytest.mark.parametrize(
    "name", ["Answer", "label", "answerKey", "meta", "meta.inner.answer", "distractor1", "instances", "log"]
)
def test_template_cannot_include_an_answer(name):
    row = dict.fromkeys(["instruction", "answer", "label", "answerKey", "distractor1"], "x")
    row |= {"meta": {"inner": {"answer": 1}}, "instances": [{"output": 1}], "log": [{"role": "ai", "content": "1"}]}
    for form in ("jsonl", "python.csv"):
        with pytest.raises(DataError, match=r"can (reveal|include) the answer"):
            load(save([row], form, prompt_template=f"{{instruction}} {{{name}}}"))


@pytest.mark.parametrize(
    ("template", "message"),
    [("{questoin}", "did you mean 'question'"), ("{{ question }}", "names no column"), ("{choices}", "does not exist")],
)
def test_mistaken_template_is_explained(template, message):
    with pytest.raises(DataError, match=message):
        load(save([{"question": Q}], prompt_template=template, part="train"))


def test_questions_with_the_same_stem_are_not_copies():
    rows = [{"question": "Which is odd?", "choices": [2 * n, 2 * n + 1]} for n in range(30)] * 4
    train, held_out = ([text for text, _ in read(save(rows, part=part))] for part in ("train", "held_out"))
    assert (len(train), len(held_out), len({*train, *held_out})) == (27 * 4, 3, 30)


@pytest.mark.parametrize(
    ("others", "is_european"),
    [(["1,2"], False), (["1,2", "3,5", r"\pi"], False), (["1,5", "3,25"], True), (["1.250,50"], True)],
)
def test_european_notation_needs_more_evidence_than_a_list(others, is_european, caplog):
    read(save([{"prompt": Q, "answer": answer} for answer in ("1.125", *others)]))
    assert ("European" in caplog.text) == is_european
