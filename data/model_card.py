"""Writes the model card of an export, whose examples prompt and decode as the run did."""

from __future__ import annotations

import json
import os
import re
import shlex
import textwrap
from pathlib import Path
from typing import Any

from quorum.configs.schema import DataSection, RolloutSection, RunConfig

from .prompts.preview import PromptSample
from .prompts.render import Instructions
from .prompts.shared_format import SharedFormat

_MAX_STOP_STRINGS = 4
"""The number of stop strings that vLLM accepts in a request by default."""
_CARD = """\
---
{base_field}tags: [quorum, self-rewarded-training]
---
{origin}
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
{example}"""
_SAME_FORMAT = "The chat template applies the prompt format used in training, so send only the question:"
_OWN_FORMAT = "The training prompts held more than a question. Write yours like [the example](#a-training-prompt):"
_DIFFERENT_FORMATS = """The data sources were
prompted differently, so the chat template does not add the following texts. Add those of the source that matches your
task: append a `prompt_suffix` to the question, and send a `system_prompt` as the system message.

```json
{}
```

Then send the request:"""
_EXAMPLE = """
## A training prompt

The model received texts of this form, which includes what the chat template adds. "..." replaces a row's own words.

{}
"""


def public_name(model_or_file: str) -> str:
    """Return a Hub name unchanged, and only the last part of a local path, which a published card must not reveal."""
    return model_or_file if _is_hub_name(model_or_file) else Path(os.path.abspath(model_or_file)).name


def _is_hub_name(model: str) -> bool:
    return bool(re.fullmatch(r"\w[\w.-]*(/[\w.-]+)?", model)) and not Path(model).exists()


def sampling_options(rollout: RolloutSection) -> dict[str, float]:
    """Return the run's sampling settings, under the names that vLLM and transformers share."""
    options = {"temperature": rollout.temperature, "top_p": rollout.top_p, "top_k": rollout.top_k}
    return options | ({"min_p": rollout.min_p} if rollout.min_p else {})


def build_card(
    config: RunConfig, name: str, method: str | None, sample: PromptSample | None, max_context: int | None
) -> str:
    """Return the model card.

    Args:
        config: The configuration of the run.
        name: The name of the model's directory.
        method: The words that say how the model was trained, or None if it is the base model.
        sample: The run's first training prompt. The card shows its outline if the chat template cannot rebuild it.
        max_context: The context length in tokens above which vLLM would serve another model, if there is one.
    """
    model, rollout = config.model, config.rollout
    is_rebuilt = sample is None or (sample.shared_format or SharedFormat()).is_complete
    example = None if sample is None or is_rebuilt else sample.outline or "..."
    is_hub_name = _is_hub_name(model.path)
    request: dict[str, Any] = {"messages": [{"role": "user", "content": "..."}], **sampling_options(rollout)}
    options: dict[str, Any] = {"do_sample": True, **sampling_options(rollout)}
    request["max_tokens"] = options["max_new_tokens"] = rollout.max_completion_tokens
    if rollout.stop:
        request["stop"] = options["stop_sequence"] = list(rollout.stop)
    serve = f"vllm serve {shlex.quote(name)} --host 127.0.0.1"
    if rollout.dtype == "float32":  # vLLM would otherwise round the weights to 16 bits.
        serve += " --dtype float32"
    if max_context is not None:
        serve += f" --max-model-len {max_context}"
    if len(rollout.stop) > _MAX_STOP_STRINGS:
        serve = f"VLLM_MAX_STOP_STRINGS={len(rollout.stop)} {serve}"
    base = f"{model.path} (revision {model.revision})" if is_hub_name and model.revision else public_name(model.path)
    origin = f"This is the base model, {base}. It has learned nothing in Quorum's run."
    if method is not None:
        origin = f"Quorum trained this model from {base} {method}".rstrip() + "."
    return _CARD.format(
        base_field=f"base_model: {model.path}\n" if is_hub_name else "",  # The Hub rejects a local path here.
        origin=origin,
        format=_describe_sources(config.data) or (_SAME_FORMAT if example is None else _OWN_FORMAT),
        serve=serve + " --trust-remote-code" * model.trust_remote_code,
        request=shlex.quote(json.dumps(request, ensure_ascii=False)),
        pipeline=repr(name) + ", trust_remote_code=True" * model.trust_remote_code,
        options=options,
        example="" if example is None else _EXAMPLE.format(textwrap.indent(example, "    ")),
    )


def _describe_sources(section: DataSection) -> str:
    """Return a paragraph that lists the system prompts and suffixes in which the data sets differ, or else ""."""
    each = [Instructions.of(section, source) for source in section.train]
    columns = zip(("prompt_suffix", "system_prompt"), zip(*each, strict=True), strict=True)
    differing = {name: texts for name, texts in columns if len({text or "" for text in texts}) > 1}
    listed = [
        {"data": Path(source.path).name} | {name: texts[index] or "" for name, texts in differing.items()}
        for index, source in enumerate(section.train)
    ]
    return _DIFFERENT_FORMATS.format(json.dumps(listed, indent=2, ensure_ascii=False)) if differing else ""
