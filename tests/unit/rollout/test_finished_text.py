"""Tests the text of completions whose stop strings are detected by vLLM's own detokenizer."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from quorum.data.prompts.render import special_token
from quorum.rollout.engines.vllm_completions import finished_text, sampling_params
from tests.support.rollouts import make_request
from tests.unit.rollout.test_completion_text import byte_level

pytestmark = [pytest.mark.stack, pytest.mark.timeout(300), pytest.mark.xdist_group("engine")]

TAGS = ["<think>", "</think>", "<answer>", "</answer>"]
ANSWERED = "<think>1 or 2?</think> é <answer>2</answer>"
WRITTEN = f"{ANSWERED}\nQ: 1<|im_start|>user 3<|im_end|> 4"


@pytest.fixture(scope="module", params=["special", "added", "spelled out", "joined to a line break"])
def tokenizer(request: pytest.FixtureRequest) -> Any:
    """Return a tokenizer with one of four ways to represent tags."""
    from transformers import PreTrainedTokenizerFast

    made = byte_level()
    made.add_special_tokens(["<|im_start|>", "<|im_end|>", *(TAGS if request.param == "special" else ())])
    made.add_tokens({"added": TAGS, "joined to a line break": [">\nQ"]}.get(request.param, []))
    return PreTrainedTokenizerFast(tokenizer_object=made, eos_token="</s>")


def generate(tokenizer: Any, stop: tuple[str, ...], *, has_stop_tokens: bool) -> tuple[str, str]:
    """Feed WRITTEN to vLLM's detokenizer until it stops. Return the vote's text, and the text of all sampled tokens."""
    from vllm.v1.engine.detokenizer import IncrementalDetokenizer

    prompt_ids, request = tokenizer.encode("the cat"), make_request()
    ends = [tokenizer.eos_token_id, *(special_token(tokenizer, one) for one in stop if has_stop_tokens)]
    prompt = replace(request.prompt, token_ids=np.array(prompt_ids))
    request = replace(request, prompt=prompt, sampling=replace(request.sampling, stop=stop))
    asked = SimpleNamespace(request_id="a", sampling_params=sampling_params(request), prompt_token_ids=prompt_ids)
    detokenizer = IncrementalDetokenizer.from_new_request(tokenizer, asked)
    for token in [*tokenizer.encode(WRITTEN), tokenizer.eos_token_id]:
        found = detokenizer.update([token], token in ends)
        if found or token in ends:
            break
    output = SimpleNamespace(token_ids=detokenizer.output_token_ids, finish_reason="stop", stop_reason=found or token)
    return finished_text(tokenizer, request, output), tokenizer.decode(output.token_ids)


@pytest.mark.parametrize("has_stop_tokens", [True, False])
@pytest.mark.parametrize(
    ("stop", "expected"),
    [
        ((), f"{ANSWERED}\nQ: 1user 3 4"),
        (("\nQuestion:",), f"{ANSWERED}\nQ: 1user 3 4"),
        (("</answer>",), ANSWERED),
        (("</answer",), None),
        (("</answer>\n",), ANSWERED),
        (("\n",), ANSWERED),
        (("\nQ: 1", "<|im_end|>"), ANSWERED),
        (("</think>",), "<think>1 or 2?</think>"),
        (("<answer>",), "<think>1 or 2?</think> é "),
        (("<|im_start|>user",), f"{ANSWERED}\nQ: 1"),
        (("<|im_end|>",), f"{ANSWERED}\nQ: 1user 3"),
    ],
)
def test_text_does_not_depend_on_how_tags_are_tokenized(
    tokenizer: Any, stop: tuple[str, ...], expected: str | None, has_stop_tokens: bool
) -> None:
    text, sampled = generate(tokenizer, stop, has_stop_tokens=has_stop_tokens)
    if expected is None:  # The tag is complete only if the last token goes on after the stop string.
        expected = ANSWERED if "</answer>" in sampled else ANSWERED.removesuffix("</answer>")
    assert text == expected
    assert sampled.endswith("</s>") == (not any(one in WRITTEN for one in stop))
