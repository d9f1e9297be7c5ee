"""Tests that the vote reads the right answer from completions that a stop string has ended."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest

from quorum.configs.load import load_config
from quorum.configs.schema import Plugin
from quorum.orchestration.setup.sampling import for_prompt, train_sampling
from quorum.rollout.engines.fake import FakeEngine, FakeOptions
from quorum.types import Completion
from quorum.voting.extract import make_extractor
from tests.support.rollouts import fake_sampler, make_request


def regex(pattern: str, **options: object) -> dict[str, object]:
    return {"name": "regex", "options": {"pattern": pattern, **options}}


def generate(
    written: str, stop: list[str], extractor: object, *, own: str | None = None, limit: int = 99
) -> Completion:
    """Return the fake engine's completion for a model that would write `written`. `own` is the source's extractor."""
    words = [f"rollout.stop={json.dumps(stop)}", f"voting.extractor={json.dumps(extractor)}"]
    config = load_config("demo", [*words, f"rollout.max_completion_tokens={limit}"])
    request = make_request(indices=(0,))
    sampling = for_prompt(train_sampling(config), replace(request.prompt, extractor=own), config)
    engine = FakeEngine(fake_sampler(), FakeOptions(answers=(written,)))
    return asyncio.run(engine.generate(replace(request, sampling=sampling), 0))[0].completions[0]


def read(written: str, stop: list[str], extractor: object) -> str | None:
    return make_extractor(Plugin.model_validate(extractor))(generate(written, stop, extractor).text)


TAGGED = "1? <answer>7</answer>\nQ: 1 <answer>8</answer>"
READERS_OF_TAGS = ["answer_tags", "reasoning_gym", "auto", "last_number"]
READERS_OF_TAGS_BY_PATTERN = [
    regex("<answer>(.*?)</answer>"),
    regex(r"(?s)<answer>\s*(.+)\s*<\/answer>\s*$"),
    regex(r"(\d+)(?=</answer>)"),
    regex(r"<(answer)>(.*)</\1>", group=2),
    regex("<ANSWER>(.*)(?:</FINAL>|</ANSWER>)", ignore_case=True),
    {"name": "chain", "options": {"of": ["boxed", regex("<answer>(.*)</answer>")]}},
]


@pytest.mark.parametrize("extractor", [*READERS_OF_TAGS, *READERS_OF_TAGS_BY_PATTERN], ids=str)
def test_an_answer_is_read_if_its_closing_tag_stopped_the_completion(extractor: object) -> None:
    for stop in (["</answer>"], ["</answer>\n"], ["/answer>"], ["\nQ: 1", "</answer>"], ["</answer>\nQ: 1"], ["\nQ"]):
        assert read(TAGGED, stop, extractor) == "7", stop


@pytest.mark.parametrize(
    ("written", "stop", "extractor"),
    [
        ("<final>\n7\n</final> 8", "\n</final>", {"name": "answer_tags", "options": {"tag": "final"}}),
        ("\\boxed{7} 8", "}", "boxed"),
        ("$\\boxed{7}$. 8", "}$.", "boxed"),
        ('{"answer": "7"} 8', '"}', "json_field"),
        ('```json\n{"answer": 7}\n```\n8', "}\n```", "json_field"),
        ("Answer: 7 END 8", "END", regex(r"Answer: (\d+) END")),
        ("Answer: 7\n\nAnswer: 8\n", "\n\n", regex(r"Answer: (.+)\n")),
        ("[[7]] 8", "]]", regex(r"\[\[(.+)\]\]")),
        ("[A]7[/A] 8", "[/A]", regex(r"\[A\](.+)\[/A\]")),
    ],
)
def test_other_endings_of_an_answer_are_kept(written: str, stop: str, extractor: object) -> None:
    assert read(written, [stop], extractor) == "7"


@pytest.mark.parametrize(
    ("written", "stop", "extractor", "answer"),
    [
        ("7\nQuestion: 8", "\nQuestion:", "text", "7"),
        ("It is 7. Q: 1 + 1", "Q: 1", "last_number", "7"),
        ("No idea. Q: 1 + 1", "Q: 1", "last_number", None),
        ("[so 7\n[1] more", "\n[1]", "last_number", "7"),
        ("7</answer>", "</answer>", "text", "7"),
        ("{7}", "}", "text", "{7"),
        ("7.5", ".", "text", "7"),
        ("<answer>7</answer>", "</answer>", regex("<answer>(.*)"), "7"),
        ("<answer>7</answer>", "</answer>", regex("<answer>(.*)(?:</answer>|$)"), "7"),
        ("<answer>7</answer>", "</answer>", regex("<answer>(.*)(?:</answer>)?"), "7"),
        ("Answer: 7\nAnswer: 8", "\nAnswer:", regex(r"Answer:\s*(.*)"), "7"),
        ("yes\nnote", "\nnote", regex("(yes|no)"), "yes"),
        ("yes\nnote", "\nnote", regex("yes|no"), "yes"),
    ],
)
def test_other_stop_strings_do_not_reach_the_vote(
    written: str, stop: str, extractor: object, answer: str | None
) -> None:
    assert generate(written, [stop], extractor).text == written[: written.index(stop)]
    assert read(written, [stop], extractor) == answer


@pytest.mark.parametrize(
    ("written", "stop", "extractor"),
    [
        ('<tool_call>\n{"name": "add", "arguments": {"a": 7}}\n</tool_call>', "</tool_call>", "tool_call"),
        ('{"city": "Lyon"}', "}", "json"),
        ("```sql\nSELECT 7\n```\n", "\n```\n", "sql"),
    ],
)
def test_structured_answers_are_the_same_with_and_without_a_stop_string(
    written: str, stop: str, extractor: str
) -> None:
    assert read(written, [stop], extractor) == read(written, [], extractor) is not None


def test_a_mark_is_kept_only_if_it_closes_something() -> None:
    assert generate("```\n7\n```\n8", ["\n```\n"], "auto").text == "```\n7\n```"
    assert generate("```\n7\n```\n```output", ["```output"], "auto").text == "```\n7\n```\n"
    assert generate('<a id="1">7</a>', ["</a>"], "auto").text == '<a id="1">7</a>'
    assert generate("7</a>", ["</a>"], "auto").text == "7"


def test_the_extractor_of_a_data_source_decides_for_its_prompts() -> None:
    assert generate("<answer>7</answer>", ["</answer>"], "text", own="answer_tags").text == "<answer>7</answer>"
    assert generate("<answer>7</answer>", ["</answer>"], "answer_tags", own="text").text == "<answer>7"


def test_tokens_include_the_stop_string_unless_the_length_limit_comes_first() -> None:
    stopped, cut = (generate("é7\nQ: 1", ["\nQ"], "text", limit=limit) for limit in (5, 4))
    assert (stopped.text, len(stopped.token_ids), stopped.finish_reason) == ("é7", 5, "stop")
    assert (len(cut.token_ids), cut.finish_reason) == (4, "length")
