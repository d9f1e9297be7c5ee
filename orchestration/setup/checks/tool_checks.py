"""Checks a run's tools against its chat template, stop strings and prompts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.configs.tool_sections import ToolCallSection, tool_name
from quorum.data.prompts.loading import PromptSet
from quorum.data.prompts.render import custom_template
from quorum.data.sources.tools import Tools
from quorum.errors import ConfigError
from quorum.rollout.tools.formats import make_format, uses_tags

from ...cluster.tool_settings import tool_settings


def check_tools(config: RunConfig, tokenizer: Any) -> None:
    """Raise ConfigError unless a model with this tokenizer can call the functions in `rollout.tools`."""
    if config.run.mode == "train_only" or (settings := tool_settings(config)) is None:
        return
    form = make_format(settings, tokenizer)
    for stop in config.rollout.stop:
        if example := next((call for call in form.example_calls if stop in call[:-1]), None):
            raise ConfigError(
                f"rollout.stop contains {stop!r}, which would end a completion inside a tool call such as {example!r}. "
                "Remove that stop string."
            )


def prompt_tools(config: RunConfig, tokenizer: Any) -> Tools:
    """Return the tool definitions that the chat template inserts into every prompt. Plain tags have none."""
    settings = tool_settings(config)
    return () if settings is None or uses_tags(settings, tokenizer) else settings.schemas


def tool_notes(config: RunConfig, tokenizer: Any, sets: Sequence[PromptSet | None]) -> list[str]:
    """Warn if the prompts teach other tags for calls or results than the run uses."""
    if config.run.mode == "train_only" or not config.rollout.tools:
        return []
    names, result = list(map(tool_name, config.rollout.tools)), config.rollout.tool_calls.result_tag
    shown = [name for name in names if _shows_tag(sets, name)]
    if prompt_tools(config, tokenizer):
        template = str(custom_template(config.data) or tokenizer.chat_template)
        signs = [f"The prompts contain <{name}>" for name in shown if f"<{name}>" not in template]
        if result != ToolCallSection().result_tag:
            signs.append(f"rollout.tool_calls.result_tag is {result}")
        return [
            f"{sign}, but the run uses the chat template's own format for tools, so calls in plain tags will not run. "
            "To run them, set rollout.tool_calls.format=tags."
            for sign in signs[:1]
        ]
    notes = [
        f"No prompt contains <{name}>, so the model may never call the tool {name}. Show a call such as "
        f"<{name}>ARGUMENTS</{name}><{result}>OUTPUT</{result}> in the prompts or in data.system_prompt."
        for name in names
        if name not in shown
    ]
    if shown and not _shows_tag(sets, result):
        notes.append(
            f"No prompt contains <{result}>, the tag in which the model receives a tool's output. Show it in the "
            "prompts, or set rollout.tool_calls.result_tag to the name of the tag that they promise."
        )
    return notes


def _shows_tag(sets: Sequence[PromptSet | None], name: str) -> bool:
    return any(f"<{name}>" in text for prompts in sets if prompts for text in prompts.column("text"))
