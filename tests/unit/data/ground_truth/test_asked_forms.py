"""Tests for detecting the answer format that a prompt requests, and for adapting the suffix to it."""

from __future__ import annotations

import pytest

from quorum.configs.schema import DataSource
from quorum.data.ground_truth.answer_forms import compatible_suffix, requested_formats
from quorum.data.prompts.loading import load_prompts
from tests.support.sample_data import ChatTokenizer, data_section, write_jsonl

BOX = " Let's think step by step and output the final answer within \\boxed{}."
GSM8K = 'How many? Let\'s think step by step and output the final answer after "####".'
DAPO = (
    "Solve the following math problem step by step. The last line of your response should be of the form Answer: "
    "$Answer (without quotes) where $Answer is the answer to the problem.\n\nFind x.\n\nRemember to put your answer on "
    'its own line after "Answer:".'
)


@pytest.mark.parametrize(
    ("prompt", "form", "answer"),
    [
        (GSM8K, "####", "7"),
        ("Put your final answer after ####.", "####", "7"),
        ("Give the final answer in the format `#### <answer>`.", "####", "7"),
        ("Q: 3 + 4?\nA: 3 + 4 = 7\n#### 7\n\nQ: 5 + 6?\nA:", "####", "7"),
        (DAPO, "Answer:", "7"),
        ('Put it on its own line after "Answer:", and you do not need to use a \\boxed command.', "Answer:", "7"),
        ('Your response should end with "The final answer is [answer]".', "Answer:", "7"),
        ("It ends in 'Answer: $LETTER' (without quotes) where LETTER is one of ABCD.", "Answer:", "B"),
        ("2 + 2?" + BOX, "\\boxed{}", "7"),
        ("Present the answer in LaTeX format: \\boxed{Your answer}", "\\boxed{}", "7"),
        ("Enclose your final answer in LaTeX's \\boxed tag.", "\\boxed{}", "7"),
        ("Return the final answer in <answer> </answer> tags, for example <answer> 1 / 3 </answer>.", "<answer>", "7"),
        ("Provide your final answer in <answer>X</answer> tags where X is A, B, C, or D.", "<answer>", "B"),
        ('Return ONLY JSON with the key "result".', "JSON", "7"),
        ("Which? Answer with only the letter.", "a letter", "B"),
        ("Answer with the option's letter from the given choices directly.", "a letter", "B"),
    ],
)
def test_requested_answer_format_is_detected(prompt, form, answer):
    [asked] = requested_formats(prompt)
    assert (asked.name, asked.answer) == (form, answer) and answer in asked.example


@pytest.mark.parametrize(
    "prompt",
    [
        "What is 17 + 25?",
        "Question: 3 + 4?\nAnswer:",
        "Write 0.5 in simplest form.\nAnswer:",
        "#### Problem\nHow many balls are in the box?",
        'Parse the JSON below and count its keys: {"answer": 1}',
        "How many words begin with the letter A?",
        "Given that \\boxed{A} + 3 = 5, find A.",
    ],
)
def test_mentioning_a_format_is_not_a_request_for_it(prompt):
    assert requested_formats(prompt) == ()
    assert compatible_suffix(BOX, prompt, "auto") == BOX


def test_only_sentences_that_request_an_answer_format_are_removed():
    ttrl = "\nPlease reason step by step, and put your final answer within \\boxed{}. /no_think"
    assert compatible_suffix(ttrl, GSM8K, "auto") == " /no_think"
    assert compatible_suffix(" Think hard.", GSM8K, "auto") == " Think hard."


def test_single_format_extractor_keeps_the_suffix_that_requests_its_format():
    assert compatible_suffix(BOX, GSM8K, "boxed") == BOX
    assert compatible_suffix(BOX, "Box your answer: \\boxed{}. How many?", "boxed") == ""


def texts(path, extractor=None, own=None, **section):
    sources, section = [DataSource(path=str(path), extractor=own)], data_section(prompt_suffix=BOX, **section)
    made = load_prompts(sources, section, ChatTokenizer(), max_prompt_tokens=900, extractor=extractor)
    return [prompt.text for prompt in made.prompts], made.facts.remarks


def test_prompt_requests_only_one_answer_format(tmp_path):
    path = write_jsonl(tmp_path / "a.jsonl", [{"prompt": GSM8K}, {"prompt": "How many?"}, {"prompt": DAPO}])
    mixed, remarks = texts(path, "auto")
    assert mixed == [f"<user>{text}<assistant>" for text in (GSM8K, "How many?" + BOX, DAPO)]
    assert remarks["asked_already"] == 2
    assert texts(path, "boxed", own="auto")[0] == mixed
    everywhere, remarks = texts(path)
    assert all(text.endswith(BOX + "<assistant>") for text in everywhere) and "asked_already" not in remarks
    assert everywhere == texts(path, own="auto")[0] == texts(path, "boxed")[0]
    assert BOX not in "".join(texts(path, "auto", system_prompt="Put the answer in <answer> tags.")[0])
