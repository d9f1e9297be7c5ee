"""Holds a run whose settings are being chosen, and the facts on which the choices depend.

No chooser may change a setting that the user has set.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from quorum.configs.choices import Choice, ChoiceKind, choices_of, with_choices
from quorum.configs.safe_mode import with_safe_mode
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed, given_settings
from quorum.configs.setting_names import as_unset
from quorum.data.model_files import ModelFacts, check_model_dir

from ...planning.capacity import MemoryLimit, gpu_limit, is_negligible, memory_limit
from ...planning.shape import read_model_config, read_shape
from ..machine import Machine
from ..prompt_survey import PromptSurvey, survey_prompts

PROMPT, COMPLETION = "data.max_prompt_tokens", "rollout.max_completion_tokens"
MAX_PROMPT_TOKENS = 8192
"""The highest automatic prompt limit. It keeps a few huge rows from deciding the memory of the whole run."""


class Progress(NamedTuple):
    """The steps that a resumed run has finished, and how many of its training prompts they have used."""

    num_steps: int = 0
    num_prompts: int = 0
    origin_step: int = 0
    """The step at which a fork took the present data. The schedule of evaluations counts from there."""


class Draft:
    """A run during its resolution. Each fact about its model, data and memory is read when it is first needed."""

    def __init__(
        self,
        given: RunConfig,
        machine: Machine,
        *,
        with_learner: bool = True,
        keep_placement: bool = False,
        with_pilot: bool = False,
        progress: Progress | None = None,
    ) -> None:
        if given.run.num_epochs is not None:  # The epochs replace a number of steps, such as a preset's.
            given = as_unset(given, "run.num_steps")
        self.progress = progress or Progress()
        self.given = with_safe_mode(given)
        self.user_settings = given_settings(self.given)
        """The settings that a preset, a file, an override or safe mode has set. No chooser may change them."""
        self.config = self.given
        """The configuration with the choices so far."""
        self.choices: list[Choice] = []
        self.machine = machine
        self.with_learner = with_learner
        self.keep_placement = keep_placement
        self.with_pilot = with_pilot
        self.usual_limit: int | None = None
        """The completion limit before it was raised for the pilot, or None if it has not been raised."""

    def add(self, choices: Sequence[Choice]) -> None:
        """Apply those of `choices` that change a value."""
        changes = [choice for choice in choices if not choice.holds_in(self.config)]
        assert self.are_unset(*(choice.setting for choice in changes)), f"{changes} would overrule the user"
        self.choices += changes
        self.config = with_choices(self.config, choices)

    def fix(self, choice: Choice) -> None:
        """Apply `choice`, and keep later choosers from changing it."""
        self.add([choice])
        self.given = with_choices(self.given, [choice])
        self.user_settings |= {choice.setting}

    def are_unset(self, *names: str) -> bool:
        return self.user_settings.isdisjoint(names)

    def unset(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries of `values` whose settings the user has left unset."""
        return {name: value for name, value in values.items() if self.are_unset(name)}

    def propose(self, values: Mapping[str, Any], reason: str, kind: ChoiceKind = "planned") -> None:
        """Choose `values` for their unset settings, unless they would conflict with other settings."""
        values = self.unset(values)
        if set(changed(self.config, values).problems()) <= set(self.config.problems()):
            self.add(choices_of(values, reason, kind))

    @cached_property
    def model(self) -> ModelFacts:
        return check_model_dir(self.given.model)

    @cached_property
    def context(self) -> int:
        """The most tokens that the model and the settings allow in one sequence."""
        if self.machine.described:
            positions = getattr(read_model_config(self.given.model).get_text_config(), "max_position_embeddings", None)
        else:
            positions = self.model.max_positions
        return min(self.given.rollout.max_model_len or sys.maxsize, positions or sys.maxsize)

    @property
    def prompt_room(self) -> int:
        """The most tokens that a prompt may have. An unset completion limit reserves a quarter of the context."""
        config = changed(self.given, self.unset({COMPLETION: self.context // 4}))
        return max(1, self.context - config.longest_completion[1])

    @cached_property
    def survey(self) -> PromptSurvey:
        config = self.given
        limits = [config.data.max_prompt_tokens]
        if self.are_unset(PROMPT):
            most = min(MAX_PROMPT_TOKENS, self.prompt_room)
            # The usual limit comes first, so that the run can reuse the cached prompts.
            limits = sorted({min(limits[0], most), most})
        return survey_prompts(config, limits, with_training=self.with_learner or config.run.mode == "rollout_only")

    @cached_property
    def limit(self) -> MemoryLimit | None:
        """The memory in which the run must fit, or None if it is unknown. It depends on the run's number of GPUs."""
        config, machine = self.config, self.machine
        if machine.described:
            shape = read_shape(config.model)
            return None if is_negligible(shape.num_parameters) else gpu_limit(shape, machine.described, config.run.mode)
        if is_negligible(self.model.num_parameters):
            return None
        plan = machine.plan(config, with_learner=self.with_learner)
        longest = self.survey.longest if machine.device == "cpu" else 0
        return memory_limit(config, plan, self.model, longest or config.data.max_prompt_tokens, machine.gpus)
