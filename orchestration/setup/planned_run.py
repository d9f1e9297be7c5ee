"""Plans a resolved run as it would start: with the checks of its model, and with the limit that its pilot chooses."""

from __future__ import annotations

from dataclasses import replace

from quorum.configs.choices import with_choices
from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.data.model_files import ModelFacts
from quorum.errors import ConfigError

from ..planning.estimate import MEAN_SHARE, Estimate, Planner, TimeAtLength, make_estimate
from ..planning.shape import ModelShape
from ..planning.whole_run import estimate_whole_run
from .checks.model_checks import check_fit, check_sequence_parallel
from .choosers.token_limits import expected_limits
from .resolve import ResolvedRun

MEAN_DIVISORS = (16, 8, 4, 2)
"""The plan gives the run's time for mean lengths of the upper limit divided by each of these."""


def plan_run(run: ResolvedRun, planner: Planner) -> Estimate:
    """Estimate a run on the planner's hardware. Raise ConfigError if its settings conflict."""
    run.require_complete()
    config = with_safe_mode(run.config)
    if conflicts := config.problems(is_final=True):
        raise ConfigError(conflicts)
    if config.run.mode != "rollout_only":
        check_sequence_parallel(config)
    if run.usual_limit is None:
        estimate = make_estimate(config, planner)
    else:
        estimate = _estimate_after_pilot(config, planner, run.usual_limit)
    return replace(estimate, problems=(*_model_problems(config, planner.shape), *estimate.problems))


def _estimate_after_pilot(config: RunConfig, planner: Planner, usual_limit: int) -> Estimate:
    if planner.given is None and planner.mean_tokens is None:
        planner = replace(planner, mean_tokens=MEAN_SHARE * usual_limit)
    mean = planner.rates(config).mean_completion_tokens
    estimate = make_estimate(_after_pilot(config, mean), planner)
    upper = config.rollout.max_completion_tokens
    by_length = [_time_at_length(config, planner, upper / divisor) for divisor in MEAN_DIVISORS]
    return replace(estimate, by_length=by_length)


def _after_pilot(config: RunConfig, mean: float) -> RunConfig:
    return with_choices(config, expected_limits(config.rollout.max_completion_tokens, mean))


def _time_at_length(config: RunConfig, planner: Planner, mean: float) -> TimeAtLength:
    after = _after_pilot(config, mean)
    run = estimate_whole_run(after, replace(planner, mean_tokens=mean))
    return TimeAtLength(mean, after.rollout.max_completion_tokens, sum(run.parts), run.num_steps)


def _model_problems(config: RunConfig, shape: ModelShape) -> tuple[str, ...]:
    """Return the reasons for which training would refuse the settings because of the model's context or heads."""
    model = ModelFacts(
        path=config.model.path,
        max_positions=shape.context,
        vocab_size=shape.vocabulary,
        num_attention_heads=shape.heads,
        num_parameters=shape.num_parameters,
    )
    try:
        check_fit(config, model)
    except ConfigError as error:
        return error.problems
    return ()
