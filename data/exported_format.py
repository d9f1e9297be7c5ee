"""Saves a run's prompt format with an exported model: the chat template, the stop tokens and the model card."""

from __future__ import annotations

import json
import os
import re
import shlex
from itertools import takewhile
from pathlib import Path
from typing import Any

from quorum.configs.schema import DataSection, RunConfig
from quorum.utils.tokenizer import PLAIN_MARKER

from .ground_truth.answer_forms import MARKS, compatible_suffix
from .model_files import load_tokenizer
from .prompts.render import EXPORT_MARKER, ChatTemplate, Instructions, Renderer, custom_template, uses_chat_template

_TURNS = """\
{{%- set asked = namespace(turns=[], adds_suffix=add_prompt_suffix | default(true)) -%}}
{{%- if {system} and add_system_prompt | default(true) and messages[0]['role'] != 'system' -%}}
{{%- set asked.turns = [{{'role': 'system', 'content': {system}}}] -%}}
{{%- endif -%}}
{{%- for turn in messages -%}}
{{%- if {suffix} and asked.adds_suffix and loop.last and turn['role'] == 'user' -%}}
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
_MAX_STOP_STRINGS = 4
"""The number of stop strings that vLLM accepts in a request by default."""
_CARD = """\
---
{base_field}tags: [quorum, self-rewarded-training]
---
Quorum trained this model from {base}{method}.
Run the examples in the folder that contains this directory.
{format}

```
{serve}
curl 127.0.0.1:8000/v1/chat/completions -H "Content-Type: application/json" \\
  -d {request}
```

```python
from transformers import pipeline

ask = pipeline("text-generation", {pipeline})
options = {options}
print(ask([{{"role": "user", "content": "..."}}], **options)[0]["generated_text"][-1]["content"])
```
"""
_SAME_FORMAT = "The chat template applies the prompt format used in training, so send only the question:"
_DIFFERENT_FORMATS = """The data sources were
prompted differently, so the chat template does not add the following texts. Add those of the source that matches your
task: append a `prompt_suffix` to the question, and send a `system_prompt` as the system message.

```json
{}
```

Then send the request:"""


def has_training_template(model: str) -> bool:
    """Return whether the directory `model` holds a Quorum export with a modified chat template.

    A modified template adds the system prompt, prompt suffix and template arguments that were used in training.
    """
    template = Path(model) / "chat_template.jinja"
    return template.is_file() and template.read_text(encoding="utf-8").startswith(EXPORT_MARKER)


def write_prompt_format(
    directory: Path, config: RunConfig, path: Path | None = None, extractor: str | None = None, method: str = ""
) -> None:
    """Write the chat template, stop tokens and model card of an exported model, so that it is prompted as in training.

    Args:
        directory: The directory that holds the exported model now.
        config: The configuration of the run that trained the model.
        path: The model's final location, whose last part the model card shows. None uses `directory`.
        extractor: Name of the run's answer extractor. If given, the template avoids asking for a second answer format
            in a prompt that already asks for one.
        method: The words with which the model card says how the model was trained, such as "on ground-truth answers".

    Raises:
        DataError: The tokenizer or chat template cannot be read.
        OSError: The files cannot be written.
    """
    tokenizer = load_tokenizer(config.model.with_path(str(directory)))
    if (template := _build_export_template(tokenizer, config.data, extractor)) is not None:
        (directory / "chat_template.jinja").write_text(template, encoding="utf-8")
        for file in directory.glob("additional_chat_templates/*.jinja"):  # such as tool_use, for requests with tools
            named = _build_export_template(tokenizer, config.data, extractor, file.read_text(encoding="utf-8"))
            file.write_text(named or template, encoding="utf-8")
    (directory / "README.md").write_text(_build_card(config, (path or directory).name, method), encoding="utf-8")
    ends = Renderer(tokenizer, config.data, config.rollout.stop).end_token_ids
    file = directory / "generation_config.json"
    if not ends:
        return
    values = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    named = values.get("eos_token_id", tokenizer.eos_token_id)
    own = [named] if isinstance(named, int) else list(named or ())
    values["eos_token_id"] = list(dict.fromkeys([*own, *ends]))
    file.write_text(json.dumps(values, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def public_name(model_or_file: str) -> str:
    """Return a Hub name unchanged, and only the last part of a local path, which a published card must not reveal."""
    return model_or_file if _is_hub_name(model_or_file) else Path(os.path.abspath(model_or_file)).name


def _is_hub_name(model: str) -> bool:
    return bool(re.fullmatch(r"\w[\w.-]*(/[\w.-]+)?", model)) and not Path(model).exists()


def _build_card(config: RunConfig, path: str, method: str) -> str:
    """Return the model card, whose examples use the run's temperature, length limit and stop strings."""
    model, rollout = config.model, config.rollout
    is_hub_name = _is_hub_name(model.path)
    messages = [{"role": "user", "content": "..."}]
    request: dict[str, Any] = {"messages": messages, "temperature": rollout.temperature}
    options: dict[str, Any] = {"do_sample": rollout.temperature > 0, "temperature": rollout.temperature}
    request["max_tokens"] = options["max_new_tokens"] = rollout.max_completion_tokens
    if rollout.stop:
        request["stop"] = options["stop_sequence"] = list(rollout.stop)
    serve = f"vllm serve {shlex.quote(path)} --host 127.0.0.1"
    if len(rollout.stop) > _MAX_STOP_STRINGS:
        serve = f"VLLM_MAX_STOP_STRINGS={len(rollout.stop)} {serve}"
    return _CARD.format(
        base_field=f"base_model: {model.path}\n" if is_hub_name else "",  # The Hub rejects a local path here.
        base=f"{model.path} (revision {model.revision})" if is_hub_name and model.revision else public_name(model.path),
        method=f" {method}".rstrip(),
        format=_describe_format(config.data),
        serve=serve + " --trust-remote-code" * model.trust_remote_code,
        request=shlex.quote(json.dumps(request, ensure_ascii=False)),
        pipeline=repr(path) + ", trust_remote_code=True" * model.trust_remote_code,
        options=options,
    )


def _plain_template(tokenizer: Any) -> str:
    """Return a chat template that gives the tokens of plain text, including special tokens that precede it."""
    encoded = tokenizer("x", return_special_tokens_mask=True)
    ids = encoded["input_ids"]
    num_added = len(list(takewhile(bool, encoded["special_tokens_mask"])))
    start = "".join(tokenizer.convert_ids_to_tokens(ids[:num_added]))
    # SentencePiece puts a space before plain text, but not before text that follows a special token.
    fitting = (one for one in (start, start + " ") if tokenizer.encode(one + "x", add_special_tokens=False) == ids)
    return f"{{{{- {json.dumps(next(fitting, start), ensure_ascii=False)} -}}}}" + _PLAIN


def _describe_format(section: DataSection) -> str:
    """Return the paragraph of the model card that explains how to prompt the model.

    If the training data sets used different system prompts or suffixes, the paragraph lists them.
    """
    each = [Instructions.of(section, source) for source in section.train]
    columns = zip(("prompt_suffix", "system_prompt"), zip(*each, strict=True), strict=True)
    differing = {name: texts for name, texts in columns if len({text or "" for text in texts}) > 1}
    listed = [
        {"data": Path(source.path).name} | {name: texts[index] or "" for name, texts in differing.items()}
        for index, source in enumerate(section.train)
    ]
    return _DIFFERENT_FORMATS.format(json.dumps(listed, indent=2, ensure_ascii=False)) if differing else _SAME_FORMAT


def _shared_instructions(section: DataSection) -> Instructions:
    """Return the prompt suffix and system prompt of the training data. Each is "" if the data sets differ in it."""
    each = [Instructions.of(section, source) for source in section.train]
    return Instructions(*(texts[0] if len(set(texts)) == 1 else "" for texts in zip(*each, strict=True)))


def _build_export_template(
    tokenizer: Any, section: DataSection, extractor: str | None, named: str | None = None
) -> str | None:
    """Build a chat template for an exported model that formats prompts as the run did during training.

    The template adds a system prompt or suffix only if all training data sets used the same one. It extends the
    tokenizer's default template, or the template text in `named` if that is given. Return None if the tokenizer's
    template needs no change.
    """
    shared = _shared_instructions(section)
    suffix, system = (text or "" for text in shared)
    is_plain = not uses_chat_template(tokenizer, section)
    if is_plain:
        template = _plain_template(tokenizer)
    else:
        template = named if named and section.is_template_named else ChatTemplate(tokenizer, section).text
    head = []
    if suffix or system:
        readers = {source.extractor or extractor for source in section.train}
        reader = readers.pop() if extractor is not None and len(readers) == 1 else extractor
        fitting = suffix if reader is None else compatible_suffix(suffix, MARKS[0] + "7", reader)
        asked = {"suffix": suffix, "system": system, "fitting": fitting, "marks": MARKS}
        head.append(_TURNS.format(**{name: json.dumps(value, ensure_ascii=False) for name, value in asked.items()}))
    for name, value in ({} if is_plain else section.chat_template_kwargs).items():
        head.append(f"{{%- set {name} = {name} if {name} is defined else {json.dumps(value)} -%}}\n")
    if template.startswith(EXPORT_MARKER):  # The base model is an export too. This run's texts replace its texts.
        head += [f"{{%- set {name} = false -%}}\n" for name in shared.switches()]
    if head:
        return EXPORT_MARKER + "".join(head) + template.removeprefix(EXPORT_MARKER)
    return PLAIN_MARKER + template if is_plain else custom_template(section)
