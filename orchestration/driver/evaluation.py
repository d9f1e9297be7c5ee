"""Evaluates the policy on held-out prompts, using the same samplers and voting workers as training.

The metrics computed here need no ground truth. They only compare the model's answers with each other and with earlier
evaluations. A separate process scores the stored completions against ground truth and writes the accuracy to
`audit/eval.jsonl`.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any

from quorum.configs.identity import SAMPLING
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.types import GroupKey, Prompt, Role, SamplingSettings, Tally
from quorum.utils.terminal import counted

from ..guard.class_distribution import class_metrics
from ..guard.diversity import diversity_at
from ..guard.probe_set import Answered, EvaluationAnswerLog, answered, consistency, probe_metrics
from ..monitoring.tool_metrics import tool_metrics
from ..records.evaluation_identity import record_evaluation_settings
from ..records.fork_record import reference_steps
from ..records.input_record import InputRecord, prompt_kind, read_inputs
from ..records.log_client import RecoveredGroup, WriteAheadLog
from ..records.stretches import read_stretches, values_before, with_values
from ..setup.evaluation_passes import (
    EvaluationPasses,
    evaluation_passes,
    greedy_sampling,
    is_judged_by_samples,
    main_sampling,
    needs_diversity,
    needs_greedy_pass,
)
from .groups.group_state import Group
from .groups.rollout_manager import RolloutManager
from .pilot import check_pilot
from .shared_baseline import SharedBaseline

# These sampling settings are always part of an evaluation's settings hash, even at their defaults.
_ALWAYS_RECORDED = ("num_completions", "temperature", "top_p", "max_completion_tokens", "top_k", "stop")


class Evaluator:
    """Runs the evaluations of one training run.

    All evaluations use the same random seed for a given prompt. The seed is derived from the prompt's index.
    """

    def __init__(
        self,
        config: RunConfig,
        rollout: RolloutManager,
        log: WriteAheadLog,
        prompts: Sequence[Prompt],
        branch: int,
        incarnation: int = 0,
        is_compared: bool = False,
        context: int | None = None,
    ) -> None:
        """Prepare to evaluate on `prompts`.

        Args:
            rollout: generates the completions and counts their answers.
            log: stores the completions on disk.
            branch: the number of rollbacks so far.
            incarnation: the number of restarts so far, including rollbacks.
            is_compared: whether to save each evaluation's answers and compare them with those of earlier evaluations.
            context: the model's context length in tokens, which advice on the completion limit must respect.

        Raises:
            StorageError: the evaluation setup could not be recorded in the run directory.
        """
        self._config = config
        self._rollout = rollout
        self._log = log
        self._branch = branch
        self._incarnation = incarnation
        self._prompts = prompts
        self._context = context
        self._passes = EvaluationPasses({Role.EVAL: main_sampling(config)})
        self._book = None
        self._references = reference_steps(config.run_path) if is_compared else [0]
        self._passes_by_step: dict[int, Mapping[Role, SamplingSettings]] = {}
        if is_compared and prompts:
            self._passes = record_setup(config, incarnation, prompts)
            self._book = EvaluationAnswerLog(config.run_path, is_greedy=self._passes.health_role is not Role.EVAL)

    @property
    def roles(self) -> tuple[Role, ...]:
        """The kinds of sampling pass that an evaluation can run over its prompts.

        The main pass measures accuracy. Optional passes sample at a second temperature, collect more answers for
        estimating accuracy without labels, or decode greedily.
        """
        return (*self._passes.sampling, Role.GREEDY)

    def is_due(self, step: int, *, is_suspect: bool = False, is_last: bool = False) -> bool:
        """Return whether an evaluation is due once `step` steps are complete.

        `is_suspect` means that the collapse guard has asked for an extra evaluation. `is_last` means that the run
        ends here, possibly before `run.num_steps`.
        """
        section = self._config.evaluation
        if not self._prompts:
            return False
        num_steps = step - self._references[0]
        is_turn = section.num_scheduled(num_steps) > section.num_scheduled(num_steps - 1)
        is_fixed = step in (*self._references, self._config.run.num_steps)
        return is_turn or is_last or is_fixed or (is_suspect and section.on_warning)

    def run(
        self,
        step: int,
        version: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None = None,
        show_progress: Callable[[str], None] = lambda text: None,
        *,
        with_greedy: bool = False,
        may_stop: bool = False,
    ) -> dict[str, float]:
        """Evaluate the policy, save its completions and return the metrics that need no ground truth.

        Args:
            step: the number of completed training steps.
            version: the version number of the weights that the samplers must use.
            recovered: completions that were saved before a restart and need not be generated again.
            show_progress: called with a line that says which model is evaluated.
            with_greedy: whether to add a greedy pass if `evaluation.greedy` asks for one at this step. An evaluator
                that compares evaluations (`is_compared`) always does so.
            may_stop: whether a callback or the time limit can make this evaluation the last one.
        """
        may_be_greedy = with_greedy or self._book is not None
        is_judged = may_stop or step in self._references
        passes = self._sampling(may_be_greedy and needs_greedy_pass(self._config, step, self._branch, is_judged))
        if step == 0 and self._book is not None and self._config.run.baseline_dir:
            shared = SharedBaseline(self._config, self._prompts, passes)
            stored: list[Any] = [recovered or {}, *shared.load(self._branch)]
            groups = self._draw(passes, step, version, ChainMap(*stored), show_progress)
            shared.store()
        else:
            groups = self._draw(passes, step, version, recovered, show_progress)
        self._passes_by_step[step] = passes
        if step == self._references[0] and self._book is not None:
            pilot = groups[self._passes.health_role or Role.EVAL]
            lengths = [length for group in pilot if group.receipt is not None for length in group.receipt.lengths]
            check_pilot(self._config, [group.collected_tally for group in pilot], lengths, self._context)
        return self._measure(step, groups)

    def repeat_baseline(self, step: int, version: int) -> dict[str, float]:
        """Evaluate the base model or a fork's start for a run that has trained on. Return the metrics as `run` does."""
        passes = self._sampling(needs_greedy_pass(self._config, 0, self._branch))
        recovered = self._log.recover(self._branch, self.roles, step)
        return self._measure(step, self._draw(passes, step, version, recovered))

    def regrade(self, step: int) -> dict[str, float]:
        """Count and store the answers of the evaluation at `step` again, and return the metrics as `run` does."""
        stored = self._log.recover(self._branch, self.roles, step)
        passes = self._sampling(any(key.role is Role.GREEDY for key in stored))
        keys = [GroupKey(self._branch, role, index) for role in passes for index in range(len(self._prompts))]
        dropped = dict.fromkeys(key for key in keys if key not in stored)  # Their policy is gone, so none is generated.
        layers: list[Any] = [dropped, stored]
        return self._measure(step, self._draw(passes, step, 0, ChainMap(*layers)))

    def _sampling(self, with_greedy: bool) -> dict[Role, SamplingSettings]:
        greedy = {Role.GREEDY: greedy_sampling(self._config)} if with_greedy else {}
        return self._passes.sampling | greedy

    def _measure(self, step: int, groups: Mapping[Role, Sequence[Group]]) -> dict[str, float]:
        """Return the metrics of an evaluation's groups, and store their answers for later comparisons."""
        drawn = {role: {one.key.group_id: one.collected_tally for one in own} for role, own in groups.items()}
        tallies = drawn[Role.EVAL]
        health_role = self._passes.health_role
        values = probe_metrics(*self._with_prompt_ids(tallies), Answered(), {})
        if self._config.rollout.tools:
            values |= tool_metrics("eval", (group.receipt for group in groups[Role.EVAL]))
        if self._book is None:
            return values
        found, names = self._with_prompt_ids(self._without_copies(drawn[health_role or Role.EVAL]))
        before = self._book.before(step)
        now = answered(found, names, is_greedy=health_role is None)
        self._book.write(step, self._branch, self._incarnation, now)
        anchor = self._book.anchor()
        compared = probe_metrics(found, names, replace(anchor, given={}) if health_role is None else anchor, before)
        compared.pop("eval/abstain_share", None)  # It must describe the completions on which accuracy is measured.
        values |= compared
        values |= class_metrics(self._prompts, self._config.voting, now.majorities, anchor.majorities)
        if needs_diversity(self._config):
            values |= diversity_at(self._config.run_path, step, by_samples=is_judged_by_samples(self._config))
        if (again := drawn.get(Role.PROBE)) is not None:
            both = [index for index in tallies if index in again]
            share = consistency([tallies[index] for index in both], [again[index] for index in both])
            values |= {} if share is None else {"eval/consistency_share": share}
        return values

    def share(self, step: int, model: Path) -> None:
        """Store the evaluation of `step` in `run.baseline_dir`, for runs that start from the exported `model`.

        A LoRA run stores nothing, because merging its adapter rounds the weights. A run that selects its best model
        stores nothing either, because the selection favors a lucky evaluation.
        """
        config = self._config
        passes = self._passes_by_step.get(step)
        if passes and config.run.baseline_dir and not config.learner.lora.rank and not config.selects_model:
            SharedBaseline(changed(config, {"model.path": str(model)}), self._prompts, passes).store(step)

    def _without_copies(self, tallies: Mapping[int, Tally]) -> Mapping[int, Tally]:
        """Keep the first copy of each question, because the guard's estimates of noise assume independent prompts."""
        first: dict[str, int] = {}
        for index in sorted(tallies):
            first.setdefault(self._prompts[index].question, index)
        kept = set(first.values())
        return {index: tally for index, tally in tallies.items() if index in kept}

    def _with_prompt_ids(self, tallies: Mapping[int, Tally]) -> tuple[list[Tally], list[str]]:
        return list(tallies.values()), [self._prompts[index].prompt_id for index in tallies]

    def _draw(
        self,
        passes: Mapping[Role, SamplingSettings],
        step: int,
        version: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None,
        show_progress: Callable[[str], None] = lambda text: None,
    ) -> dict[Role, list[Group]]:
        """Sample and save completions for every evaluation prompt. Return the groups of each pass.

        `passes` holds the sampling settings of each pass. The other arguments are those of `run`.
        """
        drawn: dict[Role, list[Group]] = {role: [] for role in passes}
        count = len(self._prompts)
        model = f"the model after {counted(step, 'step')}" if step else "the base model"
        inputs = InputRecord() if self._book is None else read_inputs(self._config.run_path)
        kind = prompt_kind(inputs.num_shared or 0, inputs.num_evaluation_prompts or 0)
        show_progress(f"{model} on {counted(count, f'{kind} prompt')}")
        # All passes run together, so that the samplers wait only once for the longest completions.
        requests = [
            self._rollout.request(GroupKey(self._branch, role, index), prompt, sampling, version)
            for role, sampling in passes.items()
            for index, prompt in enumerate(self._prompts)
        ]
        for group in self._rollout.run(requests, step, recovered):
            drawn[group.key.role].append(group)
        # The main pass is saved last. Once its file exists, readers can rely on the files of the other passes.
        for role, groups in reversed(drawn.items()):
            self._log.close_step(step, self._branch, role, groups)
            self._log.flush()
        return drawn


def record_setup(config: RunConfig, incarnation: int, prompts: Sequence[Prompt]) -> EvaluationPasses:
    """Record how the attempt `incarnation` evaluates `prompts`, and return its passes.

    A pass that samples like training keeps the settings with which training began.
    """
    earlier = values_before([stretch for stretch in read_stretches(config.run_path) if stretch.step])
    first = {name: earlier[name] for name in SAMPLING if name in earlier and name != "rollout.max_completion_tokens"}
    passes = evaluation_passes(with_values(config, first))
    sampling = passes.sampling
    role = passes.health_role
    settings = [_recorded(sampling[Role.EVAL]), config.evaluation.second_temperature]
    label_free = None if role is None or role is Role.EVAL else _recorded(sampling[role])
    record_evaluation_settings(config.run_path, incarnation, prompts, settings, label_free)
    return passes


def _recorded(sampling: SamplingSettings) -> dict[str, Any]:
    """Return the sampling settings as a dictionary, for the hash that identifies an evaluation's setup.

    A setting outside `_ALWAYS_RECORDED` is omitted while it has its default, so that a new one changes no hash.
    """
    defaults = {field.name: field.default for field in fields(sampling) if field.name not in _ALWAYS_RECORDED}
    return {name: value for name, value in asdict(sampling).items() if name not in defaults or value != defaults[name]}
