"""Generates, votes on and stores evaluation groups, using the same samplers and voting workers as training.

The driver never sees ground truth, so the metrics computed here only compare the model's answers with each other and
with earlier evaluations. A separate process, the audit, compares the stored groups with ground truth and writes the
accuracy to `audit/eval.jsonl`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from functools import partial

from quorum.configs.schema import RunConfig
from quorum.types import GroupKey, Prompt, Role, Tally

from ..guard.probe_set import Answered, EvaluationAnswerLog, answered, consistency, probe_metrics
from ..records.log_client import RecoveredGroup, WriteAheadLog
from ..records.run_dir import record_evaluation_settings
from .rollout_manager import RolloutManager
from .sampling import evaluation_sampling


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
    ) -> None:
        """Prepare to evaluate on `prompts`.

        With `is_compared`, each evaluation's answers are stored in the run directory and compared with earlier ones.

        Raises:
            StorageError: the evaluation setup could not be recorded in the run directory.
        """
        self._config, self._rollout, self._log = config, rollout, log
        self._branch, self._incarnation, self._prompts = branch, incarnation, prompts
        section, limit, stop = config.evaluation, config.rollout.max_completion_tokens, config.rollout.stop
        how = partial(evaluation_sampling, max_completion_tokens=limit, stop=stop)
        self._draws = {Role.EVAL: how(section)}
        """The sampling settings of each pass over the evaluation prompts.

        `Role.EVAL` is the main pass. `Role.PROBE` is an optional second pass at another temperature.
        """
        self._book = None
        if is_compared and prompts:
            second = section.second_temperature
            record_evaluation_settings(config.run_path, incarnation, prompts, [asdict(self._draws[Role.EVAL]), second])
            self._book = EvaluationAnswerLog(config.run_path)
            if second is not None:
                self._draws[Role.PROBE] = how(section.model_copy(update={"temperature": second}))

    @property
    def roles(self) -> tuple[Role, ...]:
        """The passes that an evaluation makes over its prompts.

        `Role.EVAL` is the main pass. `Role.PROBE` is an optional second pass at another temperature.
        """
        return tuple(self._draws)

    def is_due(self, step: int, *, is_suspect: bool = False) -> bool:
        """Return whether an evaluation is due once `step` steps are complete.

        `is_suspect` means that the collapse guard has asked for an extra evaluation.
        """
        section = self._config.evaluation
        if not self._prompts:
            return False
        is_turn = bool(section.every_steps and step % section.every_steps == 0)
        return is_turn or step in (0, self._config.run.num_steps) or (is_suspect and section.on_warning)

    def run(
        self,
        step: int,
        version: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None = None,
        show_progress: Callable[[int], None] = lambda done: None,
    ) -> dict[str, float]:
        """Evaluate policy `version`, write the groups to disk and return the metrics that need no ground truth.

        `step` is the number of completed steps. `recovered` holds groups that were generated before a restart and can
        be reused. `show_progress` is called with the number of finished groups.
        """
        drawn = {role: self._draw(role, step, version, recovered, show_progress) for role in self.roles}
        tallies = drawn[Role.EVAL]
        found, names = list(tallies.values()), [self._prompts[index].prompt_id for index in tallies]
        if self._book is None:
            return probe_metrics(found, names, Answered(), {})
        before = self._book.before(step)
        self._book.write(step, self._branch, self._incarnation, answered(found, names))
        values = probe_metrics(found, names, self._book.anchor(), before)
        if (again := drawn.get(Role.PROBE)) is not None:
            both = [index for index in tallies if index in again]
            share = consistency([tallies[index] for index in both], [again[index] for index in both])
            values |= {} if share is None else {"eval/consistency_share": share}
        return values

    def _draw(
        self,
        role: Role,
        step: int,
        version: int,
        recovered: Mapping[GroupKey, RecoveredGroup | None] | None,
        show_progress: Callable[[int], None],
    ) -> dict[int, Tally]:
        """Generate one group per prompt and write the groups to disk. Return their vote counts by prompt index."""
        requests = [
            self._rollout.request(GroupKey(self._branch, role, index), prompt, self._draws[role], version)
            for index, prompt in enumerate(self._prompts)
        ]
        groups = self._rollout.run(requests, step, recovered, show_progress)
        self._log.close_step(step, self._branch, role, groups)
        self._log.flush()
        return {group.key.group_id: group.collected_tally for group in groups}
