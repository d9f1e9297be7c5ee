"""Generates docs/reference/settings.md from the configuration's types, defaults and descriptions."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from quorum.configs.schema import DataSource, Plugin, RunConfig  # noqa: E402
from quorum.configs.sections import Ramp  # noqa: E402
from quorum.orchestration.config_loader import registries  # noqa: E402
from quorum.registry import Registry  # noqa: E402

PAGE = ROOT / "docs/reference/settings.md"
TOP = """# Settings

A run needs a model, prompts and a directory. Quorum [chooses the rest](../explanation/defaults.md) unless you set it.
Copy this file, and train it with `quorum train my.yaml`:

```yaml
run:
  dir: runs/my-run                # must be empty or missing
model:
  path: Qwen/Qwen2.5-Math-1.5B    # a Hub name or a directory
data:
  train: [{path: prompts.csv}]    # needs no answers
rollout:
  max_completion_tokens: 3072     # a longer completion is cut off, and does not vote
evaluation:
  data: [{path: test.jsonl}]      # without this, some training prompts are held out
```

`learner.learning_rate=1e-6` on the command line is the same as `learner: {learning_rate: 1e-6}` in the file.
`quorum train my.yaml --dry-run > all.yaml` saves every value that the run would use.

## Common settings

| To change | Set |
|---|---|
| [The run](#run) | `run.dir`, `run.num_steps`, `run.seed`, `run.copy_to` |
| [The model](#model) | `model.path` |
| [The prompts](#data) | `data.train`, `data.system_prompt`, `data.prompt_suffix`, `data.chat_template_kwargs` |
| [Sampling](#rollout) | `rollout.max_completion_tokens`, `rollout.temperature`, `rollout.stop`, `rollout.tools` |
| [The batch](#rollout) | `rollout.prompts_per_step`, `rollout.completions_per_prompt` |
| [The samplers](#rollout) | `rollout.num_samplers`, `rollout.tensor_parallel_size`, `rollout.max_off_policy_steps` |
| [The vote](#voting) | `voting.extractor`, `voting.equivalence`, `voting.labels`, `voting.rewards` |
| [The update](#learner) | `learner.learning_rate`, `learner.algorithm`, `learner.kl.coefficient`, `learner.lora.rank` |
| [Evaluation](#evaluation) | `evaluation.data`, `evaluation.every_steps` |
| [Checkpoints](#checkpoint) | `checkpoint.every_steps` |
| [The GPUs](#cluster) | `cluster.num_gpus` |

## All settings

The tables below list every setting by its dotted name.
Quorum [fits some unset settings](../explanation/defaults.md) to the run, such as `checkpoint.export` and
`guard.on_alarm`. Its choice then replaces the listed default.

A setting that selects a plug-in takes either a name, as in `rule: soft`, or a name with options, as in
`rule: {name: soft, options: {weight: mean_logprob}}`. You can also [write your own](../how-to/write-plugins.md).

A setting that can change during a run takes either a number or a schedule, `{start, end, steps, begin, shape}`. The
value moves from `start` to `end` over `steps` steps, beginning at step `begin`. The `shape` is linear or cosine.

`python scripts/settings_page.py` generates this page. Some settings also have an [alias](upgrading.md#setting-aliases).
"""
FOR_TESTS = ("fake",)
"""Plug-ins that only tests use. The page leaves out their options."""
SAME_AS = {"voting.labels": "guard.safe_labels"}
"""Pairs of settings that accept the same plug-ins. The page lists the plug-ins only for the first of each pair."""


def page() -> str:
    """Return the Markdown text of docs/reference/settings.md."""
    plugins = registries()
    parts = [TOP]
    for name, field in RunConfig.model_fields.items():
        section = _model_of(field)
        assert section is not None, name
        parts.append(f"\n## {name}\n\n{_sentence(section.__doc__)}\n\n")
        parts.append(_table("setting", _settings(section, f"{name}.")))
        parts += [_plugins(key, registry) for key, registry in plugins.items() if key.partition(".")[0] == name]
    return "".join(parts)


def _settings(section: type[BaseModel], prefix: str) -> Iterator[tuple[str, str, str]]:
    """Yield the dotted name, default and description of each field in a section and its subsections."""
    for name, field in section.model_fields.items():
        inner = _model_of(field)
        if inner in (None, Plugin, Ramp):
            yield f"`{prefix}{name}`", _default(field), _meaning(field)
            continue
        if inner is DataSource and prefix != "data.":
            yield f"`{prefix}{name}`", _default(field), f"{_meaning(field)} Each item is like `data.train.N`."
            continue
        is_list = get_origin(field.annotation) is tuple
        assert inner is not None
        if is_list or field.default is None:
            yield f"`{prefix}{name}`", _default(field), _meaning(field)
        yield from _settings(inner, f"{prefix}{name}.N." if is_list else f"{prefix}{name}.")


def _plugins(key: str, registry: Registry) -> str:
    """Return Markdown that lists the plug-ins that the setting `key` accepts, with tables of their options."""
    same = next((first for first, one in SAME_AS.items() if key == one), None)
    if same:
        return f"\n`{key}` accepts the same values as `{same}`.\n"
    text = f"\n`{key}` accepts these names: {_listed(registry)}.\n"
    alike: dict[tuple[str, ...], dict[str, type[BaseModel]]] = {}
    for name, entry in registry.items():
        if entry.options.model_fields and name not in FOR_TESTS:
            alike.setdefault(tuple(entry.options.model_fields), {})[name] = entry.options
    for options, models in alike.items():
        defaults = {name: {one: _default(model.model_fields[one]) for one in options} for name, model in models.items()}
        first, *others = defaults.values()
        varied = [one for one in options if any(other[one] != first[one] for other in others)]
        fields = next(iter(models.values())).model_fields
        rows = [(f"`{one}`", "" if one in varied else first[one], _meaning(fields[one])) for one in options]
        text += f"\n{_table(f'option of {_listed(models)}', rows)}"
        if varied:
            names = ["detector" if key == "guard.detectors" else "plug-in", *(f"`{one}`" for one in varied)]
            text += f"\n| {' | '.join(names)} |\n|{'---|' * len(names)}\n"
            text += "".join(
                f"| `{name}` | {' | '.join(found[one] for one in varied)} |\n" for name, found in defaults.items()
            )
    return text


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _table(first: str, rows: Any) -> str:
    lines = [f"| {first} | default | description |", "|---|---|---|"]
    lines += [f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in row)} |" for row in rows]
    return "\n".join(lines) + "\n"


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "(required)"
    value = field.get_default(call_default_factory=True)
    if value is PydanticUndefined or value is None:
        return ""
    if isinstance(value, Ramp) and value.start == value.end:
        value = value.start
    if isinstance(value, BaseModel):
        value = getattr(value, "name", None) or value.model_dump(mode="json", exclude_defaults=True)
    if isinstance(value, tuple):
        value = [one.model_dump(mode="json") if isinstance(one, BaseModel) else one for one in value]
    return f"`{value}`" if isinstance(value, str) and value else f"`{json.dumps(value)}`"


def _meaning(field: FieldInfo) -> str:
    """Return the field's description, preceded by its allowed values if it has a fixed set."""
    choices = [value for kind in (field.annotation, *get_args(field.annotation)) for value in _choices(kind)]
    if choices and bool in get_args(field.annotation):
        choices += ["true", "false"]
    said = _sentence(field.description)
    return f"{_listed(choices)}. {said}" if choices else said


def _choices(kind: Any) -> tuple[Any, ...]:
    values = get_args(kind) if get_origin(kind) is Literal else ()
    return tuple(value if isinstance(value, str) else json.dumps(value) for value in values)


def _sentence(text: str | None) -> str:
    return " ".join((text or "").split())


def _model_of(field: FieldInfo) -> type[BaseModel] | None:
    """Return the class of the configuration section in a field, or None if the field holds a plain value.

    For a field that holds a list of sections, return the class of its items.
    """
    for kind in (field.annotation, *get_args(field.annotation)):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return kind
    return None


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
