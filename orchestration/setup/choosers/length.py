"""Chooses the number of steps of a run whose length is given in epochs or in hours."""

from __future__ import annotations

import math

from quorum.configs.choices import Choice, choices_of
from quorum.configs.run_sections import OPEN_END
from quorum.errors import ConfigError

from .draft import Draft

STEPS = "run.num_steps"
DECAY = "learner.decay_updates"
UNKNOWN_LENGTH = "the number of steps is not known in advance"
"""The reason for the intervals of a run that only its time limit ends."""


def choose_steps_of_epochs(draft: Draft) -> None:
    """Convert `run.num_epochs` to steps of the batch so far. A resumed run adds them to its finished steps."""
    config = draft.config
    epochs = config.run.num_epochs
    if epochs is None or not draft.with_learner:
        return
    num_prompts = draft.survey.num_prompts
    if not num_prompts:
        if draft.machine.described:  # In a run, the checks report why the prompts cannot be read.
            raise ConfigError(f"run.num_epochs={epochs:g} needs the training prompts. Pass --data, or set {STEPS}.")
        return
    prompts_left = max(0, round(epochs * num_prompts) - draft.progress.num_prompts)
    num_steps = draft.progress.num_steps + math.ceil(prompts_left / config.rollout.prompts_per_step)
    reason = f"run.num_epochs={epochs:g} asks for that many passes over {num_prompts:,} prompts"
    draft.add([Choice(STEPS, max(1, num_steps), reason)])


def choose_length(draft: Draft) -> None:
    """Choose the steps for the final batch, and let an unset decay of the learning rate last as long."""
    choose_steps_of_epochs(draft)
    learner = draft.config.learner
    if learner.schedule != "constant" and draft.are_unset(DECAY):
        num_updates = draft.config.run.num_steps * learner.updates_per_step
        draft.add([Choice(DECAY, num_updates, "the learning rate should decay over the whole run")])


def has_open_end(draft: Draft) -> bool:
    """Return whether `run.max_hours` is the run's only limit."""
    run = draft.config.run
    return run.max_hours is not None and run.num_epochs is None and draft.are_unset(STEPS)


def choose_open_end(draft: Draft) -> None:
    """Let a run whose only limit is `run.max_hours` train until then.

    The other choosers have planned a run of the usual length. Its last evaluation now repeats at that interval.
    """
    config = draft.config
    if not has_open_end(draft):
        return
    if config.learner.schedule != "constant" and draft.are_unset(DECAY):
        raise ConfigError(
            f"learner.schedule={config.learner.schedule} needs the run's number of updates, which "
            f"run.max_hours={config.run.max_hours:g} does not give. Also set {STEPS} or run.num_epochs, or set {DECAY} "
            "and learner.min_learning_rate."
        )
    draft.add([Choice(STEPS, OPEN_END, f"only run.max_hours={config.run.max_hours:g} ends the run")])
    if config.evaluation.doubling_from and not config.evaluation.every_steps:
        draft.add(choices_of(draft.unset({"evaluation.every_steps": config.run.num_steps}), UNKNOWN_LENGTH))
