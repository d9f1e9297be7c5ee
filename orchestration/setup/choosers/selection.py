"""Chooses the signs that stop a run, and the measure by which it selects its model."""

from __future__ import annotations

from collections.abc import Iterable

from quorum.configs.schema import Plugin
from quorum.registry import built_in_name

from ..self_reward import is_self_rewarded
from .draft import Draft
from .holdout import MIN_HELD_OUT

DETECTORS = ("health", "diversity", "vote_support")
"""The signs that end a run. They compare answers to the same prompts, so an unusual batch cannot trigger them."""
NEUTRAL_DETECTORS = ("probe_modal_answer", "entropy", "kl", "length", "abstention")
"""The detectors that neither trust the base model's answers nor distrust a rising reward."""
CONTROL_RULES = ("format_only", "random", "inverted")
EXPORT = "checkpoint.export"
METRIC = "checkpoint.best_metric"
_WHY_SELECT = "the last model can be worse than an earlier one or the base model"


def choose_selection(draft: Draft) -> None:
    """Choose how the run selects its model, and whether a sign of collapse ends it."""
    config = draft.config
    if not draft.with_learner or config.run.mode != "train":
        return
    has_signs = is_self_rewarded(config)
    if not has_signs:
        reason = "the other detectors assume that the model learns from its own votes"
        draft.propose({"guard.detectors": _plugins(NEUTRAL_DETECTORS)}, reason)
    rule = built_in_name("rule", config.voting.rule.name)
    may_select = draft.survey.num_held_out >= MIN_HELD_OUT and rule not in CONTROL_RULES
    is_wanted = may_select if draft.are_unset(EXPORT) else config.selects_model
    if is_wanted and _choose_metric(draft, has_signs=has_signs):
        draft.propose({EXPORT: "best"}, _WHY_SELECT)
    if draft.config.selects_model or "rollback" in config.guard.actions:
        draft.propose({"checkpoint.keep_best": 1}, _WHY_SELECT)
    if draft.config.selects_model and has_signs:
        # The rule `balanced` is meant to move away from the base model's answers, which the others read as a collapse.
        detectors = _plugins(["diversity"] if rule == "balanced" else DETECTORS)
        stop = {"guard.detectors": detectors, "guard.on_alarm": ("stop",)}
        draft.propose(stop, "training should end at a sign of collapse")


def _choose_metric(draft: Draft, *, has_signs: bool) -> bool:
    """Choose the measure that ranks the models. Return whether the run has one.

    Ground truth selects only if no evaluation prompt is also a training prompt.
    """
    if not draft.are_unset(METRIC):
        return True
    config = draft.config
    num_shared = draft.survey.num_shared
    if not has_signs:
        if num_shared or not config.report.audit:
            return False
        draft.propose({METRIC: "eval/average_accuracy"}, "only held-out answers can judge this training signal")
        return True
    has_greedy_answers = config.evaluation.greedy != "never" or not config.evaluation.temperature
    if has_greedy_answers and not num_shared:  # Otherwise the default metric applies, which reads no ground truth.
        draft.propose({METRIC: "auto"}, _WHY_SELECT)
    return True


def _plugins(names: Iterable[str]) -> tuple[Plugin, ...]:
    return tuple(Plugin(name=name) for name in names)
