"""Warns before a run about settings that are valid but probably unintended."""

from __future__ import annotations

import re
from collections.abc import Iterable

from quorum.configs.schema import DataSource, RunConfig
from quorum.configs.sections import changed
from quorum.data.sources.columns import ANSWER_COLUMNS, MAX_LISTED_COLUMNS, fold, top_level
from quorum.data.sources.identity import resolved
from quorum.data.sources.rows import read_rows
from quorum.errors import join_names, nearest
from quorum.learner.model.lora_lag import rounding_warning
from quorum.utils.terminal import counted, shell_quote

from ...planning.fit_suggestions import LORA_RATE
from ..evaluation_passes import health_notes
from .balance_checks import balance_notes
from .prompt_notes import instruction_notes

_LITERAL_BREAK = re.compile(r"\\n(?![a-z])")
"""Matches a literal backslash-n that was probably meant as a newline, but not a LaTeX command that starts with n."""
FEW_PROMPTS = 20
MIN_LORA_RATE = 1e-5
HIGH_RATE = 0.1
"""Learning rates at or above this value are assumed to be typing mistakes."""


def setting_notes(config: RunConfig, num_prompts: int) -> list[str]:
    """Return warnings about settings that are probably mistakes.

    Examples are a huge learning rate, or more prompts per step than the data contains. There are no warnings if
    `num_prompts` is 0, as in a standalone evaluation.
    """
    if not num_prompts:
        return []
    rate, wanted = config.learner.learning_rate, config.rollout.prompts_per_step
    notes = health_notes(config)
    is_trained = config.run.mode != "rollout_only"
    if is_trained and rate >= HIGH_RATE:
        notes.append(f"learner.learning_rate {rate:g} is likely to destroy the model. Use 1e-6 to 1e-3.")
    if (warning := rounding_warning(config)) is not None:
        notes.append(warning)
    elif is_trained and config.learner.lora.rank and 0 < rate < MIN_LORA_RATE:
        notes.append(
            f"learner.learning_rate={rate:g} suits full training, and LoRA adapters learn very slowly at that rate. "
            f"Try learner.learning_rate={LORA_RATE:g}."
        )
    notes += _warmup_notes(config) if is_trained else []
    notes += _text_notes(config) + instruction_notes(config) + balance_notes(config)
    if config.rollout.adaptive and config.run.mode != "train_only":
        notes.append(
            "Adaptive sampling is on. The planned numbers of completions and tokens assume that every prompt gets all "
            "its completions. The run generates fewer, but its steps are not always faster."
        )
    if config.run.mode == "train" and config.rollout.has_quantized_cache and config.learner.importance.mode == "off":
        notes.append(
            f"rollout.engine.options.kv_cache_dtype={config.rollout.engine.options['kv_cache_dtype']} makes the "
            "samplers' probabilities differ from the learner's, so training is off-policy. Watch "
            "sync/logprob_gap_mean. learner.importance.mode=truncate corrects for the difference."
        )
    if num_prompts < wanted:
        notes.append(
            f"Each step takes {wanted:,} prompts, but the data has only {num_prompts:,}. Some repeat within a step."
        )
    updates = config.learner.updates_per_step // config.learner.epochs_per_step
    if is_trained and updates > wanted:
        notes.append(
            f"learner.updates_per_step asks for {updates:,} updates per epoch, but {wanted:,} prompts allow at most "
            f"{wanted:,}, because a prompt's completions stay in one update."
        )
    return notes


def _warmup_notes(config: RunConfig) -> list[str]:
    warmup, total = config.learner.warmup_steps, config.run.num_steps * config.learner.updates_per_step
    if warmup <= total:
        return []
    return [
        f"learner.warmup_steps={warmup} exceeds the run's {counted(total, 'update')}, so the learning rate never "
        "reaches learner.learning_rate. Shorten the warm-up, or raise run.num_steps."
    ]


def size_notes(config: RunConfig, num_trained: int, num_evaluated: int, num_shared: int = 0) -> list[str]:
    """Warn if a run has too few prompts to train on, or to select a model with."""
    if config.run.mode != "train" or not num_trained:
        return []
    notes = []
    if num_trained < FEW_PROMPTS:
        notes.append(
            f"The run trains on only {counted(num_trained, 'prompt')}, so the model may just memorize its answers. "
            "Use a few hundred prompts or more."
        )
    kind = "evaluation prompt" if num_shared else "held-out prompt"
    if config.selects_model and num_evaluated < FEW_PROMPTS:
        notes.append(
            f"The best model is selected on only {counted(num_evaluated, kind)}, so chance may decide. "
            "Add prompts, or set evaluation.data.0.path=FILE with at least 100 prompts."
        )
    return notes


def _text_notes(config: RunConfig) -> list[str]:
    """Return warnings about prompt suffixes and stop strings that were probably quoted wrongly."""
    suffixes = {"data.prompt_suffix": config.data.prompt_suffix}
    templates: dict[str, str] = {}
    for section, sources in (("data.train", config.data.train), ("evaluation.data", config.evaluation.data)):
        suffixes |= {f"{section}.{index}.prompt_suffix": one.prompt_suffix or "" for index, one in enumerate(sources)}
        templates |= {f"{section}.{n}.prompt_template": one.prompt_template or "" for n, one in enumerate(sources)}
    notes = [
        f"{name}: {text!r} contains a backslash followed by n, not a line break. For a line break, put the value in "
        "double quotes in YAML."
        for name, text in (*(suffixes | templates).items(), *(("rollout.stop", stop) for stop in config.rollout.stop))
        if _LITERAL_BREAK.search(text)
    ]
    return notes + [
        f"{name} does not begin with a space, and Quorum inserts none between the question and the suffix. To add a "
        f"space, write {name}='\" ...\"'"
        for name, text in suffixes.items()
        if text[:1].isalnum()
    ]


def answer_notes(trained: Iterable[DataSource], evaluated: Iterable[DataSource] = ()) -> list[str]:
    """Return warnings about data sources that seem to have ground truth in a column that is not read.

    Only the first row of each source is checked. Ground truth is optional. A source without `columns.answer` therefore
    counts only if it is evaluated and has a column besides its prompts, and all such sources share one warning.
    """
    notes: list[str] = []
    unnamed: list[str] = []
    for given, is_evaluated in [*((one, False) for one in trained), *((one, True) for one in evaluated)]:
        source = resolved(given)
        name = source.columns.answer
        if source.references is not None or (name is None and not is_evaluated):
            continue
        first = next(iter(read_rows(changed(source, {"part": "all"}), frozenset())), None)
        wanted = set(map(fold, top_level([name] if name else ANSWER_COLUMNS)))
        if first is None or wanted & set(map(fold, first.columns)) or (name is None and len(first.columns) == 1):
            continue
        likely = nearest(name or "answer", first.columns, 0.5)
        problem = f"there is no column {name!r}" if name else "no ground-truth answers were found"
        (notes if name else unnamed).append(
            f"{first.where}: {problem}, so accuracy cannot be measured on this data. Set "
            f"columns.answer={shell_quote(likely or 'COLUMN')} if that column holds the answers, or judge the trained "
            f"model with `quorum review`. The columns are {join_names(first.columns, MAX_LISTED_COLUMNS)}."
        )
    if len(unnamed) > 1:
        unnamed[0] += f" The same holds for {counted(len(unnamed) - 1, 'other data set')}."
    return notes + unnamed[:1]
