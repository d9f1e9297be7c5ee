"""Defines the `run` section of the configuration."""

from __future__ import annotations

from typing import Annotated, Literal, get_args

from pydantic import Field, ValidationError, ValidatorFunctionWrapHandler, field_validator

from .sections import NonNegativeInt, PositiveInt, Section, UserPath

SafePart = Literal["learner", "engine", "memory"]
OPEN_END = 1_000_000
"""The value of `run.num_steps` in a run that only `run.max_hours` ends."""


class RunSection(Section):
    """General settings of the run."""

    dir: UserPath
    """Local directory for the run's output. It must be empty or missing, unless the run is resumed."""
    mode: Literal["train", "rollout_only", "train_only"] = "train"
    """The parts of training that the run performs. `train` generates completions, votes and updates the weights.
    `rollout_only` only generates and votes, and records each prompt's outcome as `dropped:vote_only`. `train_only`
    starts no samplers. It votes and trains on the stored completions of the run that `data.groups` names.
    """
    seed: NonNegativeInt = 0
    """Random seed for the prompt order and for all sampling."""
    num_steps: PositiveInt = 100
    """Number of training steps. Each step trains the policy on the completions of one batch of prompts. If this and
    the batch are unset, the 100 updates are made in 25 steps of 4.
    """
    num_epochs: Annotated[float, Field(gt=0, le=1_000_000)] | None = None
    """Number of passes over the training prompts, rounded up to whole steps. It replaces `num_steps`, unless a later
    file or override sets that. Prompts that replace filtered ones come on top.
    """
    max_hours: Annotated[float, Field(gt=0, le=1_000_000)] | None = None
    """Time limit in hours for all starts and resumes together. Before the limit, the run evaluates, selects and exports
    like a finished one. If `num_steps` and `num_epochs` are unset, the run trains until then.
    """
    plugins: tuple[str, ...] = ()
    """Python modules that register custom plug-ins. Quorum imports them in the driver, the samplers, the voting
    workers, the learner ranks and the process that measures accuracy.
    """
    max_empty_steps: PositiveInt = 5
    """End the run with an error after this many consecutive steps that have no completions to train on. A value above
    `num_steps` disables the check. It also disables the stops for too few answers in the first evaluation or step.
    """
    copy_to: str = ""
    """Object store URL, such as `s3://BUCKET/PREFIX`, to which the run directory is uploaded during training. `quorum
    train --resume URL` resumes from that copy. A copied run directory does not inherit it. Empty disables uploading.
    """
    baseline_dir: UserPath = ""
    """Folder in which runs share the base model's evaluation. A relative path starts at `run.dir`. A run reuses the
    completions of an earlier run with the same model, prompts and generation settings, even if its seed differs. Delete
    the folder after you edit a tool. Empty disables sharing.
    """
    safe_mode: Literal["auto", "always", "never"] | tuple[SafePart, ...] = "auto"
    """When to trade speed for robustness. Safe mode has three parts. `learner` uses plain kernels, plain DeepSpeed and
    full activation checkpointing. `engine` runs plain vLLM eagerly. `memory` gives the engine a smaller share of GPU
    memory. With `auto`, a device failure during the start or the first 5 steps turns on the part that may avoid it. A
    list, such as `[engine]`, starts with those parts and otherwise acts like `auto`. `always` uses all parts.
    """

    @property
    def is_open_ended(self) -> bool:
        """Whether only the time limit ends the run."""
        return self.max_hours is not None and self.num_steps == OPEN_END

    @property
    def step_limit(self) -> str:
        """The number of steps as a progress line shows it, after the slash."""
        return "?" if self.is_open_ended else str(self.num_steps)

    @field_validator("safe_mode", mode="wrap")
    @classmethod
    def _name_all_safe_modes(cls, value: object, validate: ValidatorFunctionWrapHandler) -> object:
        """Report a wrong value once, instead of once for each form that the setting accepts."""
        try:
            return validate(value)
        except ValidationError as error:
            parts = ", ".join(get_args(SafePart))
            raise ValueError(f"expected auto, always, never or a list with any of [{parts}], got {value!r}") from error
