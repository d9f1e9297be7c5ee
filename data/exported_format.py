"""Saves a run's prompt format with an exported model: the chat template and the generation settings."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from quorum.configs.schema import DataSection, DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.text.tokenizer import PLAIN_MARKER

from .ground_truth.answer_forms import MARKS, compatible_suffix
from .model_card import sampling_options
from .model_files import load_tokenizer
from .prompts.preview import PromptSample, model_eos_ids
from .prompts.render import EXPORT_MARKER, Instructions, Prefill, Renderer, embedded, leading_text
from .prompts.shared_format import SharedFormat

FORMAT_FILES = ("chat_template.jinja", "additional_chat_templates/*.jinja", "generation_config.json")
"""The patterns of the files that `write_prompt_format` writes."""
_TURNS = """\
{{%- set asked = namespace(turns=[], last=-1, adds_suffix=add_prompt_suffix | default(true)) -%}}
{{%- if {system} and add_system_prompt | default(true) and messages[0]['role'] != 'system' -%}}
{{%- set asked.turns = [{{'role': 'system', 'content': {system}}}] -%}}
{{%- endif -%}}
{{%- for turn in messages -%}}
{{%- if turn['role'] == 'user' -%}}{{%- set asked.last = loop.index -%}}{{%- endif -%}}
{{%- endfor -%}}
{{%- for turn in messages -%}}
{{%- if {suffix} and asked.adds_suffix and loop.index == asked.last -%}}
{{%- set parts = [{{'text': turn['content']}}] if turn['content'] is string else turn['content'] -%}}
{{%- set text = parts[-1]['text'] | default('') -%}}
{{%- set asked.extra = {suffix} -%}}
{{%- for mark in {marks} if mark in text -%}}{{%- set asked.extra = {fitting} -%}}{{%- endfor -%}}
{{%- set is_there = text.rstrip().endswith({suffix}.strip()) or text.rstrip().endswith(asked.extra.strip()) -%}}
{{%- set whole = text if is_there else text + asked.extra -%}}
{{%- set before = parts[:-1] if text else parts -%}}
{{%- set content = whole if turn['content'] is string else before + [{{'type': 'text', 'text': whole}}] -%}}
{{%- set asked.turns = asked.turns + [{{'role': 'user', 'content': content}}] -%}}
{{%- else -%}}
{{%- set asked.turns = asked.turns + [turn] -%}}
{{%- endif -%}}
{{%- endfor -%}}
{{%- set messages = asked.turns -%}}
"""
"""Jinja code that adds a run's system prompt and prompt suffix to `messages`, ahead of the model's own template.

The template arguments `add_system_prompt=false` and `add_prompt_suffix=false` switch the additions off. A turn's
content may be a string or a list of parts, which is how vLLM passes it to models with a vision tower.
"""
_PLAIN = (
    "{%- for turn in messages -%}{{ turn['content'] }}{%- if not loop.last -%}{{ '\\n\\n' }}{%- endif -%}{%- endfor -%}"
)
"""Chat template for a model that was trained without one. It joins the turns with blank lines."""
_CAPTURE = """\
{%- set is_prefilled = add_prefill | default(true) and add_generation_prompt and messages[-1]['role'] == 'user' -%}
{%- set rendered -%}
"""
_EDIT = """\
{{%- endset -%}}
{{%- if not rendered.lstrip().startswith({start}.strip()) -%}}{{{{- {start} -}}}}{{%- endif -%}}
{{%- if is_prefilled -%}}
{{{{- (rendered[:(rendered | length) - {length}] if rendered.endswith({removed}) else rendered) + {added} -}}}}
{{%- else -%}}{{{{- rendered -}}}}{{%- endif -%}}"""
"""Jinja code that follows `_CAPTURE` and a template. It adds the BOS token and the prefill to the template's text."""
_NO_THINKING = "{%- if keep_thinking_mode | default(true) -%}{%- set enable_thinking = false -%}{%- endif -%}\n"
"""Jinja code that turns thinking off. A default would not do, because llama.cpp always passes `enable_thinking`."""


def has_training_template(model: str) -> bool:
    """Return whether the directory `model` holds a Quorum export with a modified chat template.

    A modified template adds the system prompt, prompt suffix, prefill and template arguments of its training run.
    """
    template = Path(model) / "chat_template.jinja"
    return template.is_file() and template.read_text(encoding="utf-8").startswith(EXPORT_MARKER)


def write_prompt_format(
    directory: Path, config: RunConfig, extractor: str | None = None, *, sample: PromptSample | None = None
) -> None:
    """Write the chat template and the generation settings of an export, so that it answers as in training.

    Args:
        directory: The directory that holds the exported model.
        config: The configuration of the run that trained the model.
        extractor: Name of the run's answer extractor. If given, the template avoids asking for a second answer format
            in a prompt that already asks for one.
        sample: The run's first training prompt, with the format that all share. None takes the settings' format alone.

    Raises:
        DataError: The tokenizer or chat template cannot be read.
        OSError: The files cannot be written.
    """
    tokenizer = load_tokenizer(config.model.with_path(str(directory)))
    shared = sample.shared_format if sample and sample.shared_format else SharedFormat()
    if (template := _build_export_template(tokenizer, config.data, extractor, shared)) is not None:
        (directory / "chat_template.jinja").write_text(template, encoding="utf-8")
        for file in directory.glob("additional_chat_templates/*.jinja"):  # such as tool_use, for requests with tools
            named = _build_export_template(tokenizer, config.data, extractor, shared, file.read_text(encoding="utf-8"))
            file.write_text(named or template, encoding="utf-8")
    write_generation_config(directory, config, tokenizer)


def write_generation_config(directory: Path, config: RunConfig, tokenizer: Any) -> None:
    """Write the run's sampling settings, and every token that ended its completions.

    The length limit is left out, because vLLM would refuse to exceed it.
    """
    file = directory / "generation_config.json"
    saved = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    values = {name: saved[name] for name in ("bos_token_id", "pad_token_id") if name in saved}
    ends = model_eos_ids(config.model.with_path(str(directory)), tokenizer)
    ends += Renderer(tokenizer, config.data, config.rollout.stop).end_token_ids
    values |= {"do_sample": True, "eos_token_id": list(dict.fromkeys(ends)) or None, **sampling_options(config.rollout)}
    file.write_text(json.dumps(values, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def with_training_format(
    sources: Sequence[DataSource], section: DataSection, shared: SharedFormat | None
) -> tuple[DataSource, ...]:
    """Give evaluation sources the system turn, suffix and prefill that the export adds, unless they have their own.

    `shared` is the format that all training prompts have.
    """
    shared = shared or SharedFormat()
    suffixes = {source.prompt_suffix for source in section.train}
    added = {"system_prompt": shared.system or None, "prompt_suffix": suffixes.pop() if len(suffixes) == 1 else None}
    if all(source.system_prompt == "" for source in section.train):
        added["system_prompt"] = shared.system
    formatted = []
    for source in sources:
        missing = {name: text for name, text in added.items() if getattr(source, name) is None}
        formatted.append(changed(source, missing).with_prefill(shared.prefill or source.prefill))
    return tuple(formatted)


def _shared_instructions(section: DataSection) -> Instructions:
    """Return the prompt suffix and system prompt of the training data. Each is "" if the data sets differ in it."""
    each = [Instructions.of(section, source) for source in section.train]
    return Instructions(*(texts[0] if len(set(texts)) == 1 else "" for texts in zip(*each, strict=True)))


def _build_export_template(
    tokenizer: Any, section: DataSection, extractor: str | None, shared: SharedFormat, named: str | None = None
) -> str | None:
    """Build a chat template for an exported model that formats prompts as the run did during training.

    The template extends the tokenizer's default template, or the template text in `named` if that is given. Return None
    if the tokenizer's template needs no change.
    """
    renderer = Renderer(tokenizer, section)
    instructions = _shared_instructions(section)
    head = _adding_turns(section, extractor, instructions.suffix or "", shared.system or instructions.system or "")
    start = ""
    if renderer.template is None:
        template = f"{{{{- {_literal(leading_text(tokenizer, 'x'))} -}}}}{_PLAIN}"
    else:
        template = named if named and section.is_template_named else renderer.template.text
        head += "".join(_setting_argument(name, value) for name, value in section.chat_template_kwargs.items())
        start = "" if section.is_template_named else renderer.template.start
    if template.startswith(EXPORT_MARKER):  # The base model is an export too. This run's format replaces its format.
        switches = [*instructions.switches()]
        switches += ["keep_thinking_mode"] * ("enable_thinking" in section.chat_template_kwargs)
        head += "".join(f"{{%- set {name} = false -%}}\n" for name in switches)
    if start or shared.prefill:
        prefill = renderer.prefill(shared.prefill) if shared.prefill else Prefill()
        return EXPORT_MARKER + head + _editing(template.removeprefix(EXPORT_MARKER), start, prefill)
    if head:
        return EXPORT_MARKER + head + embedded(template.removeprefix(EXPORT_MARKER))
    if renderer.template is None:
        return PLAIN_MARKER + template
    return None if section.is_template_named else template


def _adding_turns(section: DataSection, extractor: str | None, suffix: str, system: str) -> str:
    """Return the Jinja code that adds a suffix and a system prompt, or "" if both are empty."""
    if not suffix and not system:
        return ""
    readers = {source.extractor or extractor for source in section.train}
    reader = readers.pop() if extractor is not None and len(readers) == 1 else extractor
    fitting = suffix if reader is None else compatible_suffix(suffix, MARKS[0] + "7", reader)
    asked = {"suffix": suffix, "system": system, "fitting": fitting, "marks": MARKS}
    return _TURNS.format(**{name: _literal(value) for name, value in asked.items()})


def _setting_argument(name: str, value: Any) -> str:
    if name == "enable_thinking" and value is False:
        return _NO_THINKING
    literal = "none" if value is None else _literal(value)
    return f"{{%- set {name} = {name} if {name} is defined else {literal} -%}}\n"


def _editing(template: str, start: str, prefill: Prefill) -> str:
    """Return a template that puts `start` before the text of `template`, and the prefill after it."""
    texts = {"start": start, "removed": prefill.removed, "added": prefill.added}
    edit = _EDIT.format(length=len(prefill.removed), **{name: _literal(text) for name, text in texts.items()})
    replacing = "{%- set add_prefill = false -%}" if prefill.added else ""  # The template may be that of an export.
    # Jinja drops the last line break of a template.
    return _CAPTURE + replacing + embedded(template.removesuffix("\n")) + "{{ '' }}" + edit


def _literal(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
