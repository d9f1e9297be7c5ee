"""A tokenizer and a builder for tests of completions that call tools."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from quorum.types import CallStatus, Completion, Observation, ToolResult
from tests.support.builders import make_completion

CALL, RESULT, ANSWER = "<calc>2*3</calc>", "<result>6</result>", "\\boxed{6}"


def byte_ids(text: str) -> list[int]:
    """Return the tokens that the fake engine uses for `text`."""
    return [byte + 3 for byte in text.encode()]


def byte_tokenizer(words: Sequence[str] = ()) -> Any:
    """Return a tokenizer that agrees with the fake engine on ASCII. Each of `words` decodes from one further token."""
    from tokenizers import Tokenizer, decoders, models
    from transformers import PreTrainedTokenizerFast

    names = ["<pad>", "<eos>", "<unk>", *map(chr, range(128)), *words]
    tokenizer = Tokenizer(models.BPE({name: number for number, name in enumerate(names)}, [], unk_token="<unk>"))
    tokenizer.decoder = decoders.Fuse()
    return PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="<pad>", eos_token="<eos>")


def make_episode(index: int, *outputs: str, status: CallStatus = CallStatus.OK) -> Completion:
    """Return a completion that writes CALL once for each of `outputs`, and then ANSWER."""
    observations = tuple(
        Observation(
            position=turn * len(CALL),
            token_ids=np.array([ord(one) + 3 for one in output], np.int32),
            turn_text=CALL,
            text=output,
            results=(ToolResult(name="calc", arguments='{"expression": "2*3"}', output=output, status=status),),
        )
        for turn, output in enumerate(outputs, 1)
    )
    completion = make_completion(index, byte_ids(CALL * len(outputs) + ANSWER), text=ANSWER)
    return replace(completion, observations=observations)
