"""Chooses the signs that stop a run, and the measure by which it selects its model."""

from __future__ import annotations

from collections.abc import Iterable

from quorum.configs.schema import Plugin, RunConfig
from quorum.registry import built_in_name

from ...guard.guard import HEALTH
from ...records.export_evidence import MIN_HELD_OUT
from ...records.jsonl import needs_reference
from ..self_reward import is_self_rewarded
from .draft import Draft

DETECTORS = ("health", "diversity", "vote_support")
"""The signs that end a run. They compare answers to the same prompts, so an unusual batch cannot trigger them."""
NEUTRAL_DETECTORS = ("probe_modal_answer", "entropy", "kl", "length", "abstention")
"""The detectors that neither trust the base model's answers nor distrust a rising reward."""
CONTROL_RULES = ("format_only", "random", "inverted")
EXPORT = "checkpoint.export"
METRIC = "checkpoint.best_metric"
ACCURACY = "eval/average_accuracy"
_WHY_ANSWERS = "only held-out answers can judge this training signal"
_WHY_SELECT = "the last model can be worse than an earlier one or the base model"


def is_control(config: RunConfig) -> bool:
    """Return whether a run's rule is a control, which does not reward agreement with the pseudo-label."""
    return built_in_name("rule", config.voting.rule.name) in CONTROL_RULES


def choose_selection(draft: Draft) -> None:
    """Choose how the run selects its model, and whether a sign of collapse ends it."""
    config = draft.config
    if not draft.with_learner or config.run.mode != "train":
        return
    has_signs = is_self_rewarded(config, may_load_functions=draft.machine.described is None)
    if not has_signs:
        reason = "the other detectors assume that the model learns from its own votes"
        draft.propose({"guard.detectors": _plugins(NEUTRAL_DETECTORS)}, reason)
    rule = built_in_name("rule", config.voting.rule.name)
    may_select = draft.survey.num_held_out >= MIN_HELD_OUT and not is_control(config)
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
    """Choose the measure that ranks the models. Return whether the run has one that it can trust.

    Ground truth selects only if the evaluation prompts are held out.
    """
    config = draft.config
    is_held_out = not draft.survey.num_shared
    if is_held_out and has_signs:
        draft.propose({METRIC: "auto"}, _WHY_SELECT)
    elif is_held_out and not has_signs and _may_select_by_answers(config):
        draft.propose({METRIC: ACCURACY}, _WHY_ANSWERS)
    metric = draft.config.checkpoint.best_metric
    if needs_reference(metric):
        return is_held_out
    return has_signs and (metric == HEALTH or (metric == "auto" and is_held_out))


def _may_select_by_answers(config: RunConfig) -> bool:
    return config.report.audit and "rollback" not in config.guard.actions


def _plugins(names: Iterable[str]) -> tuple[Plugin, ...]:
    return tuple(Plugin(name=name) for name in names)
