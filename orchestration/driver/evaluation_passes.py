"""Decides which data sets an evaluation uses, and with which sampling settings it generates completions for them.

The label-free accuracy estimate `eval/health` compares the policy's answers with the range of answers that the baseline
evaluation gave. Greedy decoding shows only one answer per prompt, so every corrected answer would count as a loss. If
the run acts on the estimate, such an evaluation gets an extra pass that samples. Otherwise the estimate is omitted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from quorum.configs.legacy import DISTINCT_SOURCES_VERSION
from quorum.configs.schema import DataSource, RunConfig
from quorum.data.source_names import with_distinct_names
from quorum.types import Role, SamplingSettings

from ..records.jsonl import needs_reference
from ..records.run_dir import readers_of
from .sampling import evaluation_sampling, train_sampling

MIN_COMPLETIONS = 4
"""The fewest completions per prompt for an `eval/health` on which the run acts. Two suffice to log the metric."""
EXTRA_COMPLETIONS = 8
"""The number of completions per prompt in the extra pass for `eval/health`."""
NEARLY_GREEDY = 0.3
"""A temperature, `top_p` or `1 - min_p` below this value counts as greedy, unless training's value is as low."""


@dataclass(frozen=True, slots=True)
class EvaluationPasses:
    """The passes that one evaluation makes over its prompts."""

    sampling: dict[Role, SamplingSettings]
    """The sampling settings of each pass.

    Accuracy is measured on `Role.EVAL`. `Role.PROBE` uses `evaluation.second_temperature`. `Role.HEALTH` is the extra
    pass for `eval/health`.
    """
    health_role: Role | None = None
    """The pass from which `eval/health` is computed, or None if the metric is omitted."""


def evaluation_sources(config: RunConfig) -> Sequence[DataSource]:
    """Return the evaluation sets, each with a different name. A run from an earlier release keeps its old names."""
    sources = config.evaluation.data
    return with_distinct_names(sources) if readers_of(config.run_path) >= DISTINCT_SOURCES_VERSION else sources


def main_sampling(config: RunConfig) -> SamplingSettings:
    """Return the sampling settings of the evaluation pass on which accuracy is measured."""
    return evaluation_sampling(config.evaluation, config.evaluation_completion_tokens, config.rollout.stop)


def evaluation_passes(config: RunConfig) -> EvaluationPasses:
    """Return the passes of each evaluation in a training run."""
    passes = {Role.EVAL: main_sampling(config)}
    limit, second = config.evaluation_completion_tokens, config.evaluation.second_temperature
    if second is not None:
        section = config.evaluation.model_copy(update={"temperature": second})
        passes[Role.PROBE] = evaluation_sampling(section, limit, config.rollout.stop)
    role = next((role for role, sampling in passes.items() if _why_unsuitable(sampling, config) is None), None)
    if role is None and _settings_that_need_health(config):
        role = Role.HEALTH
        passes[role] = replace(train_sampling(config), num_completions=EXTRA_COMPLETIONS, max_completion_tokens=limit)
    return EvaluationPasses(passes, role)


def _why_unsuitable(sampling: SamplingSettings, config: RunConfig) -> str | None:
    """Return the setting that makes an evaluation's answers too uniform for `eval/health`, or None if there is none."""
    training = train_sampling(config)
    if sampling.temperature < min(NEARLY_GREEDY, training.temperature):
        return f"evaluation.temperature={sampling.temperature:g}"
    if sampling.num_completions < (MIN_COMPLETIONS if _settings_that_need_health(config) else 2):
        return f"evaluation.completions_per_prompt={sampling.num_completions}"
    if sampling.top_p < min(NEARLY_GREEDY, training.top_p):
        return f"evaluation.top_p={sampling.top_p:g}"
    if sampling.min_p > max(1 - NEARLY_GREEDY, training.min_p):
        return f"evaluation.min_p={sampling.min_p:g}"
    return None


def _settings_that_need_health(config: RunConfig) -> list[str]:
    """Return the names of the settings that make the run use the label-free metrics of its evaluations."""
    checkpoint, guard = config.checkpoint, config.guard
    is_used = {
        "checkpoint.keep_best": checkpoint.keep_best and not needs_reference(checkpoint.best_metric),
        "guard.on_alarm": guard.on_alarm,
        "guard.on_warning": guard.on_warning,
        "guard.detectors": any(detector.name in ("health", "support") for detector in guard.detectors),
    }
    return [name for name, value in is_used.items() if value and config.run.mode == "train"]


def health_notes(config: RunConfig) -> list[str]:
    """Return a note for the user if a training run cannot compute `eval/health` from its main evaluation pass."""
    passes = evaluation_passes(config)
    if passes.health_role is Role.EVAL or config.run.mode != "train" or not config.evaluation.data:
        return []
    cause = _why_unsuitable(passes.sampling[Role.EVAL], config)
    problem = f"{cause} gives too few different answers per prompt to estimate accuracy without labels (eval/health)."
    if passes.health_role is Role.PROBE:
        return [f"{problem} The estimate uses the completions at evaluation.second_temperature instead."]
    if passes.health_role is Role.HEALTH:
        return [
            f"{problem} The run needs that estimate for {' and '.join(_settings_that_need_health(config))}, so each "
            f"evaluation also samples {EXTRA_COMPLETIONS} completions per prompt with the settings of training."
        ]
    return [
        f"{problem} The estimate is omitted, so the collapse guard may miss a slow decline. To get it from extra "
        "completions, set checkpoint.keep_best with checkpoint.best_metric=eval/health, or set guard.on_alarm."
    ]
