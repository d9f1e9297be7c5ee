"""Warns if very few ground-truth answers select a run's model. Only the audit and the dry run may count them."""

from __future__ import annotations

from quorum.configs.schema import RunConfig

from ...records.jsonl import needs_reference

FEW_PROMPTS = 20


def few_answers_notes(config: RunConfig, num_answered: int, num_prompts: int) -> list[str]:
    """Return a warning if the run evaluates enough prompts, but selects its model on the few that have an answer."""
    metric = config.checkpoint.best_metric
    uses_answers = "rollback" not in config.guard.actions if metric == "auto" else needs_reference(metric)
    if not config.selects_model or not uses_answers or not 0 < num_answered < FEW_PROMPTS <= num_prompts:
        return []
    return [
        f"The best model is selected on the ground truth of only {num_answered} of the {num_prompts:,} held-out "
        "prompts, so chance may decide. Add answers, or set checkpoint.best_metric=eval/health to select without them."
    ]
