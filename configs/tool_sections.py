"""Settings for the tools that a model calls while it generates."""

from __future__ import annotations

import re
from collections import Counter
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator, Field

from .reward_sections import is_function_address
from .sections import PositiveInt, Section, WorkerCount


def tool_name(address: str) -> str:
    """Return the name under which the model calls a tool, such as `search` for `my/tools.py:search`."""
    return address.replace(":", ".").rpartition(".")[2]


def _check_tools(addresses: tuple[str, ...]) -> tuple[str, ...]:
    for address in addresses:
        if not is_function_address(address):
            raise ValueError(
                f"{address!r} is not of the form module:function or file.py:function. For the function `search` in "
                "the file my/tools.py, write my/tools.py:search. The built-in calculator is quorum.tools:calc."
            )
    for name, count in Counter(map(tool_name, addresses)).items():
        if count > 1:
            raise ValueError(f"{count} tools have the name {name!r}. Give each function its own name.")
    return addresses


def _check_tag(name: str) -> str:
    if not re.fullmatch(r"[^\s<>/]+", name):
        raise ValueError(
            f"{name!r} is not a tag's name. Leave out brackets and spaces, as in "
            "rollout.tool_calls.result_tag=information."
        )
    return name


ToolAddresses = Annotated[
    tuple[str, ...],
    BeforeValidator(lambda value: (value,) if isinstance(value, str) else value),
    AfterValidator(_check_tools),
]


class ToolCallSection(Section):
    """The format and the limits of calls to the functions in `rollout.tools`."""

    format: Literal["auto", "tags"] = "auto"
    """How the model writes a call. With `tags`, it writes `<NAME>ARGUMENTS</NAME>` and receives
    `<result>OUTPUT</result>`, which the prompt must explain. `auto` uses the chat template's own format, or tags if the
    prompts use no chat template.
    """
    result_tag: Annotated[str, AfterValidator(_check_tag)] = "result"
    """Name of the tag around a tool's output if calls use tags. `information` gives `<information>`."""
    max_turns: PositiveInt = 4
    """Maximum number of turns with tool calls in one completion. A completion that calls a tool after that many turns
    counts as truncated.
    """
    timeout_seconds: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 30.0
    """Wall-clock limit of one call. The process of a slower call is killed, and the model receives an error message."""
    max_concurrent: WorkerCount = 64
    """Maximum number of calls that one sampler runs at a time, each in its own process. Further calls wait, and the
    wait does not count towards their timeout.
    """
    max_output_characters: PositiveInt = 2000
    """Maximum length of a call's output. Longer output is cut, and ends with a note that says so."""
