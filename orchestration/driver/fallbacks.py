"""Chooses safer settings after a device failure or an out-of-memory error, and stores them for later attempts."""

from __future__ import annotations

import json
import logging
from pathlib import Path

from quorum.configs.safe_mode import EFFECTS
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import DataError, FailureKind, LearnerError, LearnerOutOfMemory, QuorumError, first_line
from quorum.learner.micro_batches import micro_batch_tokens
from quorum.utils.storage import write_atomic

from ..records.run_dir import RunDir

_LOG = logging.getLogger(__name__)

FIRST_STEPS = 5
"""The number of steps after a start in which a device failure restarts the run in safe mode.

Every GPU feature has run by then. The learner, for example, starts to fill its spare memory in the third step.
"""


def may_enter_safe_mode(config: RunConfig, error: QuorumError) -> bool:
    """Return whether the settings allow a restart in safe mode after `error` at the start of the run."""
    has_restarts = config.learner.max_restarts > 0 or not isinstance(error, LearnerError)
    return error.kind is FailureKind.DEVICE and config.run.safe_mode == "auto" and has_restarts


def enter_safe_mode(run_dir: RunDir, error: QuorumError) -> None:
    """Store that the run continues in safe mode with new actors, and tell the user about the `error` that caused it."""
    run_dir.change_setting("run.safe_mode", "always")
    run_dir.begin_with_new_actors()
    _LOG.warning(
        f"The run restarts in safe mode, which uses {EFFECTS}. To try the faster settings again, resume with "
        f"run.safe_mode=auto. The failure was: {first_line(error)}"
    )


def safe_mode_notes(config: RunConfig) -> list[str]:
    """Return a note for the user if the run starts in safe mode."""
    return [f"run.safe_mode=always: the run uses {EFFECTS}."] if config.is_safe else []


def reduce_learner_memory(run_dir: RunDir, config: RunConfig, device: str, error: LearnerOutOfMemory) -> RunConfig:
    """Return a configuration that needs less memory than `config`, with which the learner raised `error`.

    If the learner had filled its spare memory with activations, it only stops doing so. Otherwise, its micro-batches
    are halved too. The run stores these changes and logs them.

    Raises:
        LearnerOutOfMemory: the micro-batches cannot be halved again. This is `error`, with advice added.
    """
    changes = [] if error.has_kept_layers else [halve_micro_batch(run_dir.path, config, device, error)]
    # A learner on a CPU never keeps further layers.
    if error.has_kept_layers or (config.learner.gradient_checkpointing is True and device != "cpu"):
        run_dir.change_setting("learner.gradient_checkpointing", "full")
        config = changed(config, {"learner.gradient_checkpointing": "full"})
        changes.append("To save memory, the learner now recomputes every layer (learner.gradient_checkpointing=full).")
    _LOG.warning(" ".join(changes))
    return with_learned_budgets(config, run_dir.path)


# ---- The micro-batch budget after an out-of-memory error. It is saved in the run directory for later attempts.
#
#     learned_budgets.json   {"configured": 16384, "max_tokens_per_micro_batch": 8192}

LEARNED_BUDGETS = "learned_budgets.json"


def with_learned_budgets(config: RunConfig, run_path: Path) -> RunConfig:
    """Return the configuration with the smaller micro-batch size that the run chose after running out of memory.

    The saved size is ignored if the user has since changed `learner.max_tokens_per_micro_batch`.

    Raises:
        DataError: learned_budgets.json cannot be read.
    """
    learned = _learned(run_path).get(config.learner.max_tokens_per_micro_batch)
    if learned is None:
        return config
    return changed(config, {"learner.max_tokens_per_micro_batch": learned})


def budget_note(config: RunConfig, run_path: Path) -> list[str]:
    """Return a note for the user if the run has lowered its tokens per micro-batch after running out of memory."""
    held = config.learner.max_tokens_per_micro_batch
    learned = with_learned_budgets(config, run_path).learner.max_tokens_per_micro_batch
    if learned == held:
        return []
    return [f"Using learner.max_tokens_per_micro_batch={learned}, because the run ran out of memory with {held}."]


def halve_micro_batch(run_path: Path, config: RunConfig, device: str, error: LearnerOutOfMemory) -> str:
    """Halve the tokens per micro-batch after the learner ran out of memory. Return a message for the user.

    The new value is saved in the run directory, so that it also applies after a resume. It is halved only once.

    Args:
        config: the configuration that ran out of memory.
        device: "cpu" or "cuda". On a CPU, the value that gets halved can be lower than the configured one.
        error: the out-of-memory error.

    Raises:
        LearnerOutOfMemory: the value cannot be halved again. This is `error`, with advice added.
        StorageError: the new value cannot be saved.
    """
    budget = config.learner.max_tokens_per_micro_batch
    if budget in _learned(run_path).values() or budget < 2:
        error.add_note(
            f"The micro-batch budget was already halved, to {budget} tokens. Lower learner.max_tokens_per_micro_batch "
            "or rollout.max_completion_tokens, set learner.gradient_checkpointing=true, use learner.zero_stage=3 with "
            "learner.offload, or add learner ranks."
        )
        raise error
    in_force = micro_batch_tokens(config.learner, device, config.data.max_prompt_tokens)
    learned = {"configured": budget, "max_tokens_per_micro_batch": in_force // 2}
    write_atomic(run_path / LEARNED_BUDGETS, json.dumps(learned) + "\n")
    return (
        f"The learner ran out of memory, so learner.max_tokens_per_micro_batch is halved from {in_force} to "
        f"{in_force // 2} for the rest of this run (saved in {LEARNED_BUDGETS}). Results will no longer be bitwise "
        f"identical to a run that uses {budget}."
    )


def _learned(run_path: Path) -> dict[int, int]:
    """Read how the run reduced its tokens per micro-batch after running out of memory.

    The result maps the configured value to the reduced one. It is empty if the run never reduced the value.
    """
    path = run_path / LEARNED_BUDGETS
    if not path.exists():
        return {}
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        return {int(fields["configured"]): int(fields["max_tokens_per_micro_batch"])}
    except (OSError, ValueError, TypeError, KeyError) as exc:
        raise DataError(f"Cannot read {path} ({exc}). Delete it to use the configured micro-batch budget.") from exc
