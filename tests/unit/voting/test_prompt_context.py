"""The vote knows a prompt's choices and tools, and reads all labelled parts of an answer."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig, VotingSection
from quorum.data.model_files import load_tokenizer
from quorum.data.prompts.loading import load_prompts
from quorum.data.sources.declarations import DeclarationReader
from quorum.orchestration.driver.groups.votes import prompt_data
from quorum.orchestration.monitoring.audit.grader import Grader
from quorum.text.choice_lists import listed_choices
from quorum.types import Declarations, RevealedLabel
from quorum.voting.api import vote
from quorum.voting.extract import Plugin, make_extractor
from quorum.voting.inputs import group_of_texts
from quorum.voting.service import Voter
from quorum.voting.tally import Jury

BIRD = "Which is a bird?\nA. trout\nB. wren"
slow = pytest.mark.slow


def boxed(*answers: str) -> list[str]:
    return [rf"\boxed{{{answer}}}" for answer in answers]


def rewards_with_label(texts: list[str], label: str, **arguments: object) -> list[float]:
    jury = Jury("ground_truth", revealed=(RevealedLabel(prompt_id="0", answer=label, provenance="ground_truth"),))
    return vote([texts], labels="ground_truth", juries=[jury], **arguments)[0].rewards.tolist()


@pytest.mark.parametrize(
    ("question", "texts"),
    [
        (f"{BIRD}\nThink first.", ["trout", "wren"]),
        ("Plan A. It failed. Pick one: (a) trout, (b) wren", ["trout", "wren"]),
        (r"$\textbf{(A)}\ 5 \qquad \textbf{(B)}\ \frac{1}{2}$", ["5", r"\frac{1}{2}"]),
        (f"A. red\nB. blue\nC. green\nAnswer: A\n\n{BIRD}", ["trout", "wren"]),
        ("Who?\nA. Susan B. Anthony\nB. John A. Smith", ["Susan B. Anthony", "John A. Smith"]),
        (f"{BIRD}\nAnswer with (A) or (B) only.", ["trout", "wren"]),
        ("Find f(a) + f(b) for the point A. Be brief.", []),
    ],
)
def test_choices_are_found_in_a_question(question: str, texts: list[str]) -> None:
    assert listed_choices(question) == dict(zip("AB", texts, strict=False))


@pytest.mark.parametrize(
    ("prompt", "answers", "clusters"),
    [
        (BIRD, ["B", r"\text{Wren}", "wren", "A", "trout", "cod"], (0, 0, 0, 1, 1, 2)),
        ("Which is a bird?", ["B", "wren"], (0, 1)),
        ("Which blood type?\nA. B\nB. A\nC. none", ["A", "B", "C", "none"], (0, 1, 2, 2)),
        (BIRD, ["B", "b", "A"], (0, 0, 1)),
        (BIRD, ["B", "B. wren", r"\text{(B) Wren}", "A. wren"], (0, 0, 0, 1)),
        ("How fast?\nA. c\nB. zero\nC. infinite", ["c", "C", "infinite"], (0, 1, 1)),
        ("In lowest terms?\nA. 1/2\nB. 2/4", ["A", "1/2", "B", "2/4", "0.5"], (0, 0, 1, 1, 2)),
        pytest.param("A. 1/2\nB. 3", ["A", "0.5", r"\frac{1}{2}", "B", "3.0"], (0, 0, 0, 1, 1), marks=slow),
        pytest.param("A. 12 cm\nB. 12 m", ["A", "12 cm", "12", "B"], (0, 0, 1, 2), marks=slow),
    ],
)
def test_letter_and_text_of_a_choice_are_one_answer(prompt: str, answers: list[str], clusters: tuple[int]) -> None:
    assert vote([boxed(*answers)], prompts=[prompt])[0].clusters == clusters


def test_given_letter_rewards_the_text_of_its_choice() -> None:
    assert rewards_with_label(boxed("wren", "wren", "trout"), "B", prompts=[BIRD]) == [1, 1, 0]


def is_decided(texts: list[str], num_completions: int, extractor: str, declared: Declarations) -> bool:
    voter = Voter(VotingSection(extractor=Plugin(name=extractor), equivalence=Plugin(name="exact")))
    finished = [(index, text, "stop") for index, text in enumerate(texts)]
    try:
        return asyncio.run(voter.decided(finished, num_completions, None, declared))
    finally:
        voter.stop()


def test_early_stopping_waits_while_the_names_of_a_choice_could_win_together() -> None:
    declared = Declarations(listed_choices(BIRD))
    assert not is_decided(boxed(*"AAAABB", "wren", "wren"), 9, "boxed", declared)
    assert is_decided(boxed(*"AAAABB"), 7, "boxed", declared)


@slow
def test_early_stopping_uses_the_types_of_the_prompts_tools() -> None:
    call = "<tool_call>\n<function=ship>\n<parameter=zip>\n%s\n</parameter>\n</function>\n</tool_call>"
    texts = [call % one for one in ("1.1", "1.1", "1.10", "1.10")]
    assert is_decided(texts, 5, "tool_call", Declarations())
    assert not is_decided(texts, 5, "tool_call", Declarations(tools={"ship": {"zip": {"type": "string"}}}))


def config_with(row: dict[str, object], folder: Path, *overrides: str) -> RunConfig:
    path = folder / "rows.jsonl"
    path.write_text(json.dumps(row) + "\n")
    return load_config("demo", [f"data.train=[{{path: {path}}}]", "evaluation.data=[]", *overrides])


def first_prompt(config: RunConfig):
    loaded = load_prompts(config.data.train, config.data, load_tokenizer(config.model), max_prompt_tokens=500)
    return loaded.prompts[0]


@slow
@pytest.mark.parametrize("row", [{"question": "Which is a bird?", "choices": ["trout", "wren"]}, {"question": BIRD}])
def test_run_and_stored_groups_know_the_choices(row: dict[str, object], tmp_path: Path) -> None:
    config = config_with(row, tmp_path)
    prompt = first_prompt(config)
    group = prompt_data(prompt, config.voting).attach_to(group_of_texts(0, boxed("B", "B", "wren", "wren", *"AAA")))
    assert vote([group])[0].rewards.tolist() == [1, 1, 1, 1, 0, 0, 0]
    assert DeclarationReader.of_run(config).get(prompt.prompt_id) == prompt.declared
    with Grader(VotingSection(), run=config) as grader:
        asked = [(prompt.prompt_id, [truth], ["B", "wren", "A", "trout"]) for truth in ("B", "wren")]
        assert grader.grade_prompts(asked) == [[True, True, False, False]] * 2
    (tmp_path / "rows.jsonl").unlink()
    assert DeclarationReader.of_run(config).get(prompt.prompt_id) == Declarations()


@slow
def test_arguments_have_the_types_of_the_prompts_tools(tmp_path: Path) -> None:
    tool = {"name": "ship", "parameters": {"type": "object", "properties": {"zip": {"type": "string"}}}}
    template = 'data.chat_template="{{ tools[0].function.name }}: {{ messages[-1].content }}"'
    settings = ("voting.extractor=tool_call", "data.train.0.columns.tools=tools", template)
    config = config_with({"question": "Ship it.", "tools": [tool]}, tmp_path, *settings)
    prompt = first_prompt(config)
    call = "<tool_call>\n<function=ship>\n<parameter=zip>\n%s\n</parameter>\n</function>\n</tool_call>"
    group = replace(group_of_texts(0, [call % one for one in ("90210", "1.10", "1.1")]), declared=prompt.declared)
    [voted] = vote([group], extractor="tool_call")
    assert voted.clusters == (0, 1, 2)
    with Grader(config.voting, run=config) as grader:
        truths = ('{"name": "ship", "arguments": {"zip": "90210"}}', call % "90210")
        asked = [(prompt.prompt_id, [truth], voted.answers) for truth in truths]
        assert grader.grade_prompts(asked) == [[True, False, False]] * 2


PARTS = [
    r"The minimum is \boxed{5} and the maximum is \boxed{7}.",
    r"So the minimum value is $\boxed{5}$, while the maximum value is $\boxed{7}$.",
    r"Thus, Ann's age is \(\boxed{5}\), and Bob's age is \(\boxed{7}\).",
    "(a) \\boxed{5}\n(b) \\boxed{7}",
    r"(i) \boxed{5}; (ii) \boxed{7}",
    "First \\boxed{1}.\n\n(1) The value of $a$ is $\\boxed{5}$.\n(2) The area is\n\\[\n\\boxed{7}\n\\]",
    "**Part (a):** $\\boxed{5}$\n\n**Part (b):** $\\boxed{7}$",
    "Solve (a) and (b).\n### Part (a)\nWe add. So it is \\boxed{5}.\n### Part (b)\nWe add 2. Thus, \\boxed{7}.",
    "Minimum: \\boxed{5}\nMaximum: \\boxed{7}",
    "- The width is \\(\\boxed{5}\\).\n- The height is \\(\\boxed{7}\\).",
    "1. Width: \\boxed{5}\n2. Height: \\boxed{7}",
]
LAST_BOX = [
    r"The minimum is \boxed{5}. Wait, the minimum is \boxed{7}.",
    r"The minimum is \boxed{5}, no, the minimum is \boxed{7}.",
    r"The minimum is \boxed{5}, I mean the minimum is \boxed{7}.",
    r"It is \boxed{5}, sorry, it is \boxed{7}.",
    r"The radius is \boxed{5}, so the area is \boxed{7}.",
    r"The radius is \boxed{5}, which means the area is \boxed{7}.",
    r"The radius is \boxed{5}. The area is \boxed{7}.",
    r"The sum is \boxed{5} and the final answer is \boxed{7}.",
    "Step 1: \\boxed{5}\nStep 2: \\boxed{7}",
    "1) Add 2 and 3 to get \\boxed{5}.\n2) Add 2 to get \\boxed{7}.",
    "(a) fits, so \\boxed{5}.\nWait.\n(b) fits better: \\boxed{7}",
    "(a) \\boxed{5}\nCorrection:\n(a) \\boxed{7}",
    r"My first guess is \boxed{5} and the right value is \boxed{7}.",
    "Initial value: \\boxed{5}\nRevised: \\boxed{7}",
    "Answer: \\boxed{5}\nOops: \\boxed{7}",
    "Method 1: \\boxed{7}\nMethod 2: \\boxed{7}",
    r"We have f(a) = \boxed{5}. Then f(b) = \boxed{7}.",
]


@pytest.mark.parametrize("extractor", ["auto", "boxed"])
def test_labelled_parts_are_one_answer_but_steps_and_corrections_are_not(extractor: str) -> None:
    extract = make_extractor(Plugin(name=extractor))
    assert [text for text in PARTS if extract(text) != r"(5;\quad 7)"] == []
    assert [text for text in LAST_BOX if extract(text) != "7"] == []


@slow
def test_every_part_votes_and_the_last_part_may_be_the_ground_truth() -> None:
    texts = [PARTS[0], PARTS[3], *boxed("5, 7"), PARTS[0].replace("5", "3"), PARTS[0].replace("7", "8")]
    [group] = vote([texts])
    assert group.rewards.tolist() == [1, 1, 1, 0, 0]
    with Grader(VotingSection()) as grader:
        assert grader.grade(r"\frac{14}{2}", group.answers) == [True, True, False, True, False]
        assert grader.grade("5, 7", group.answers) == [True, True, True, False, False]
        assert not any(grader.grade("5", group.answers))
    assert rewards_with_label(texts, r"\frac{14}{2}") == [1, 1, 0, 1, 0]


@slow
def test_given_label_rewards_every_answer_that_is_graded_right() -> None:
    assert rewards_with_label(boxed("25", "0.25", "7"), r"25\%") == [1, 1, 0]


def test_regex_compares_numbers_by_value() -> None:
    texts = ["x = 243", "x = 243.0", "x = 243.00", "x = 7", "x = 7"]
    assert vote([texts], extractor=Plugin(name="regex", options={"pattern": r"= (\S+)"}))[0].pseudo_label == "243"
