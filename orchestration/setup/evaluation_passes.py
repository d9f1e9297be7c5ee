"""Chooses the data sets and the sampling settings of an evaluation.

An evaluation can sample its prompts several times with different settings. Each time is called a pass.

One pass serves `eval/health`, which estimates accuracy without labels. The estimate trusts a majority answer if the
run's first evaluation also produced that answer. It therefore needs several different answers per prompt, which greedy
decoding does not give. If evaluation is greedy and a setting depends on the estimate, a sampling pass is added. If no
setting depends on it, the estimate is omitted.

Some evaluations also have a greedy pass. It shows whether training beats what the base model achieves without sampling.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from quorum.configs.schema import DataSource, RunConfig
from quorum.data.prompts.loading import PromptSet
from quorum.data.sources.source_names import with_distinct_names
from quorum.errors import ConfigError
from quorum.migration import earlier_sample_rank, variant_sample_rank
from quorum.registry import built_in_name
from quorum.types import Prompt, Role, SamplingSettings

from ..records.evaluation_identity import current_prompts_hash, hash_of_prompts
from ..records.jsonl import needs_reference
from .sampling import evaluation_sampling, train_sampling

MIN_COMPLETIONS = 4
"""The fewest completions per prompt for a label-free accuracy estimate (`eval/health`) that the run acts on.

If the estimate is only logged, two completions suffice.
"""
EXTRA_COMPLETIONS = 8
"""The number of extra completions sampled per prompt to estimate accuracy without labels (`eval/health`).

They are needed only if the regular evaluation gives too few different answers, for example because it is greedy.
"""
NEARLY_GREEDY = 0.3
"""The threshold below which an evaluation's sampling counts as greedy.

It applies to the temperature, to `top_p` and to `1 - min_p`. If training uses a value below this threshold, the
threshold for that setting is training's value.
"""


@dataclass(frozen=True, slots=True)
class EvaluationPasses:
    """The sampling settings of one evaluation, which may sample all its prompts several times (passes)."""

    sampling: dict[Role, SamplingSettings]
    """The sampling settings of each pass over the evaluation prompts.

    `Role.EVAL` is the main pass, which measures accuracy. The optional `Role.PROBE` pass samples at
    `evaluation.second_temperature`. The optional `Role.HEALTH` pass collects answers for estimating accuracy without
    labels.
    """
    health_role: Role | None = None
    """The pass whose answers are used to estimate accuracy without labels, or None if no estimate is made."""


def evaluation_sources(config: RunConfig) -> Sequence[DataSource]:
    """Return the data sources in `evaluation.data`, renamed where needed so that no two have the same name."""
    return with_distinct_names(config.evaluation.data)


def evaluated_prompts(config: RunConfig, held_out: PromptSet | None) -> Sequence[Prompt]:
    """Return the held-out prompts that a training run evaluates, which `evaluation.max_prompts` can limit.

    The sample depends only on the questions, so runs with other prompt formats take the same one. It takes a second
    copy of a question only after all first copies. A stored run keeps its sample.

    Raises:
        ConfigError: `evaluation.skip_prompts` leaves no prompt of a data set.
    """
    prompts, limit = held_out.prompts if held_out else (), config.evaluation.max_prompts
    skip = config.evaluation.skip_prompts
    if not skip and not 0 < limit < len(prompts):
        return prompts
    if evaluated := current_prompts_hash(config.run_path):
        ranks: tuple[Callable[[Prompt], str], ...] = (
            lambda prompt: earlier_sample_rank(prompt.text),
            lambda prompt: variant_sample_rank(prompt.question),
        )
        for rank in ranks:
            with suppress(ConfigError):  # An earlier rank sees fewer distinct questions, and may skip all of them.
                if hash_of_prompts(earlier := _sample(prompts, limit, skip, rank)) == evaluated:
                    return earlier
    return _sample(prompts, limit, skip, lambda prompt: prompt.question)


def _sample(prompts: Sequence[Prompt], limit: int, skip: int, rank: Callable[[Prompt], str]) -> list[Prompt]:
    """Return the `limit` prompts of each data set that follow its first `skip` ones in the order of `rank`."""
    copies: Counter[tuple[str, str]] = Counter()
    ranked = defaultdict(list)
    for index, prompt in enumerate(prompts):
        source, question = prompt.data_source, rank(prompt)
        copies[source, question] += 1
        ranked[source].append((copies[source, question], question, index))
    kept = []
    for source, own in ranked.items():
        own.sort()
        skipped = {question for _, question, _ in own[:skip]}
        left = [index for _, question, index in own if question not in skipped]
        if not left:
            raise ConfigError(
                f"evaluation.skip_prompts={skip} leaves no prompt of the data set {source!r}. "
                f"Lower it below the set's {len(skipped):,} distinct prompts."
            )
        kept += left[: limit or None]
    return [prompts[index] for index in sorted(kept)]


def main_sampling(config: RunConfig) -> SamplingSettings:
    """Return the sampling settings of the evaluation pass on which accuracy is measured."""
    return evaluation_sampling(config.evaluation, config.evaluation_completion_tokens, config.rollout.stop)


def greedy_sampling(config: RunConfig) -> SamplingSettings:
    """Return the sampling settings for one greedy completion of an evaluation prompt."""
    section = config.evaluation.model_copy(update={"temperature": 0.0})
    return evaluation_sampling(section, config.evaluation_completion_tokens, config.rollout.stop)


def is_judged_by_samples(config: RunConfig) -> bool:
    """Return whether the run's evaluations never decode greedily, so that sampled accuracy decides its verdict."""
    return config.evaluation.greedy == "never" and config.evaluation.temperature > 0


def needs_greedy_pass(config: RunConfig, step: int, num_rollbacks: int, may_stop: bool = False) -> bool:
    """Return whether the evaluation after `step` training steps must generate greedy completions in an extra pass.

    `num_rollbacks` counts the rollbacks so far. Once none are left, the next alarm can make this evaluation the last.
    `may_stop` means that a callback can do so.
    """
    section, guard = config.evaluation, config.guard
    if section.temperature == 0 or section.greedy == "never":
        return False
    actions = (*guard.on_alarm, *guard.on_warning)
    stops_instead = "rollback" in actions and guard.when_spent == "stop" and num_rollbacks >= guard.max_rollbacks
    may_be_last = step == config.run.num_steps or "stop" in actions or stops_instead or may_stop
    may_be_exported = may_be_last or config.selects_model
    return section.greedy == "always" or step == 0 or may_be_exported or needs_diversity(config)


def needs_diversity(config: RunConfig) -> bool:
    """Return whether the run asks for `eval/diversity`. Other runs omit it, so that it cannot trigger their guard."""
    detectors = {built_in_name("detector", detector.name) for detector in config.guard.detectors}
    return config.checkpoint.best_metric == "auto" or "diversity" in detectors


def evaluation_passes(config: RunConfig) -> EvaluationPasses:
    """Return the sampling settings for each of the passes that every evaluation makes over its prompts."""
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
    """Check whether `sampling` gives enough different answers per prompt to estimate accuracy without labels.

    Return None if it does. Otherwise return the setting at fault, such as "evaluation.temperature=0". Sampling is not
    considered too greedy if training is just as greedy.
    """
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
    """Return the settings in use that depend on the label-free accuracy estimate, such as `guard.on_alarm`."""
    checkpoint, guard = config.checkpoint, config.guard
    detectors = {built_in_name("detector", detector.name) for detector in guard.detectors}
    is_used = {
        "checkpoint.keep_best": checkpoint.keep_best and not needs_reference(checkpoint.best_metric),
        "checkpoint.export": checkpoint.export == "best" and not needs_reference(checkpoint.best_metric),
        "guard.on_alarm": guard.on_alarm,
        "guard.on_warning": guard.on_warning,
        "guard.detectors": detectors & {"health", "support"},
    }
    return [name for name, value in is_used.items() if value and config.run.mode == "train"]


def health_notes(config: RunConfig) -> list[str]:
    """Return a note for the user if evaluation gives too few different answers to estimate accuracy without labels.

    The note says whether the estimate (`eval/health`) will use other completions or be omitted.
    """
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
