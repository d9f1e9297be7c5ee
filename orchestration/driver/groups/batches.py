"""Builds each step's training batch from new prompts, and records the outcome of every group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from quorum.configs.schema import RunConfig
from quorum.types import EndState, GroupKey, Resolution, Role, ScoreReceipt, Tally
from quorum.voting.balance import is_balanced
from quorum.voting.decide import decide_step
from quorum.voting.resolve import StepContext, add_past_votes, uses_past_votes

from ...monitoring.trace import Tracer
from ...records.checkpoint import LoopState
from ...records.fork_record import first_group_id
from ...records.jsonl import Ledger, LedgerRow
from ...records.label_history import LabelHistory, Visit
from ...records.log_client import RecoveredGroup, WriteAheadLog
from ...setup.labels import needs_pairs
from ...setup.stored_groups import with_stored_groups
from ..reporting.step_metrics import StepClock
from ..run import Run
from ..weight_sync import Weights
from .adaptive import AdaptiveSampling
from .buffer import Buffer
from .group_state import Group
from .label_schedule import LabelSchedule
from .prompt_scheduler import PromptScheduler
from .rollout_manager import RolloutManager
from .votes import StepVote, has_too_few_answers, kept_states, prompt_data, prompt_histories, unread


class Batches:
    """Supplies one training loop with rewarded groups. A group is one prompt with its completions."""

    def __init__(
        self,
        run: Run,
        log: WriteAheadLog,
        state: LoopState,
        history: LabelHistory,
        recovered: Mapping[GroupKey, RecoveredGroup | None],
        weights: Weights,
        tracer: Tracer | None,
    ) -> None:
        """Continue from a checkpoint's `state` and `history`, reusing the `recovered` completions."""
        config = run.config
        checked = run.checked
        branch = state.branch
        self._run = run
        self._config = config
        self._log = log
        self._history = history
        self._voting = run.actors.voting
        self._ledger = Ledger(run.run_dir.path, run.run_dir.info.incarnation)
        self._adaptive = AdaptiveSampling(config, history, checked.source.loss_weights if checked.source else ())
        schedule = LabelSchedule(*state.label_schedule) if state.label_schedule else None
        self.rollout = RolloutManager(
            config, run.actors, log, run.signals.check, checked.dispenser, weights, tracer, self._adaptive, schedule
        )
        limits = config.rollout.prompts_per_step, config.rollout.max_off_policy_steps, config.rollout.carried_groups
        buffer = Buffer(*limits, state.next_group_id, frozenset(state.ended_ahead), self.rollout.groups)
        available = with_stored_groups(checked.source, recovered, branch)
        is_shuffled = config.data.shuffle and checked.source is None  # Stored groups keep their order.
        order = checked.train.order(config.run.seed, is_shuffled, in_pairs=needs_pairs(config))
        first = first_group_id(run.run_dir.path)
        self.scheduler = PromptScheduler(
            config, self.rollout, order, weights, branch, buffer, available, run.teacher, first
        )

    def generate_and_score(self, step: int, clock: StepClock) -> StepVote:
        """Generate the completions of one training step, vote on them and compute their rewards.

        If filters drop prompts from the batch, new prompts replace them in another round of generation. A step has at
        most `voting.batch.max_rounds` rounds.
        """
        pool = self._run.actors.pool
        vote = StepVote()
        self.rollout.host_seconds = 0.0
        if pool is not None:
            pool.take_idle_share()  # Reset the counter, so that time between steps is not included.
            pool.cache.take_metrics()
        while vote.num_rounds < self._config.voting.batch.max_rounds:
            if not (missing := self._config.rollout.prompts_per_step - len(vote.counted)):
                break
            vote.num_rounds += 1
            with clock.phase("rollout"):
                self._run.display.phase("rollout", f"step {step + 1}")
                groups = self.scheduler.next_groups(missing, step)
            generated = [group for group in groups if group.is_generated]
            skipped = [group for group in groups if group.end_state is EndState.SKIPPED]
            with clock.phase("vote"):
                self._run.display.phase("vote", "selecting pseudo-labels and computing rewards")
                self._vote(generated, vote, step)
                for group in generated + skipped:
                    self._adaptive.weigh(group, step)
            vote.groups += generated
            vote.skipped += skipped
            vote.quarantined += [group for group in groups if group.end_state is EndState.QUARANTINED]
            vote.teachers += self.scheduler.teacher_groups(groups)
            self._abort_if_answers_unparsed(vote, step)
            self.scheduler.buffer.release([group.key for group in groups if not group.fills_batch])
        self._adaptive.scale_weights(vote, step)
        return vote

    def _vote(self, new: Sequence[Group], vote: StepVote, step: int) -> None:
        """Give each new group its pseudo-label and rewards. Raise `VotingError` or `StorageError` on a failure.

        A balanced vote includes the step's earlier rounds, which `vote` holds. Only their loss weights change.
        """
        section = self._config.voting
        earlier = list[Group]()
        if is_balanced(section):
            earlier = vote.groups
            for group in new:
                group.set_round(vote.num_rounds - 1)
        groups = [*earlier, *new]
        tallies = self.rollout.collect_tallies(new, step)
        prompt_ids = [group.prompt.prompt_id for group in groups]
        pasts = prompt_histories(prompt_ids, section, self._history, self._run.checked.base_agreements)
        if uses_past_votes(section):
            tallies = [add_past_votes(tally, past) for tally, past in zip(tallies, pasts[len(earlier) :], strict=True)]
        tallies = [*(group.collected_tally for group in earlier), *tallies]
        short = {i for i, group in enumerate(groups) if self._adaptive.is_short(group)}
        context = StepContext(step, pasts, short, [group.round or 0 for group in groups])
        decisions = decide_step(groups, tallies, section, context, partial(self._score, step), self._reward)
        for group, decision in zip(earlier, decisions, strict=False):
            group.reweigh(decision)
        for group, decision in zip(new, decisions[len(earlier) :], strict=True):
            group.decide(decision)
        self._log.flush()  # Tallies must be on disk before the policy is trained on them.

    def _score(self, step: int, labelled: Sequence[tuple[Group, Tally, str]]) -> list[Tally]:
        """Run the reward functions that need a label. Log their values, so that a resumed run can reuse them."""
        futures = {
            group.key: self._voting.score(group.ref, tally, label, prompt_data(group.prompt, self._config.voting))
            for group, tally, label in labelled
        }
        scored = [(key, self._voting.fetch(future)) for key, future in futures.items()]
        self._log.append_tallies(scored, step)
        return [tally for _, tally in scored]

    def _reward(self, kept: Sequence[tuple[Group, Tally, Resolution]]) -> list[ScoreReceipt]:
        futures = self._voting.reward([(group.ref, tally, resolution) for group, tally, resolution in kept])
        return [receipt for future in futures for receipt in self._voting.fetch(future)]

    def _abort_if_answers_unparsed(self, vote: StepVote, step: int) -> None:
        """Raise `NothingToLearn` if almost no completion of the run's first step has an extractable answer.

        Stopping early avoids wasted generation. The completions are saved first, so that the user can vote on them
        again with other settings. A resumed run skips this check.
        """
        is_first = step == self._run.run_dir.info.incarnation == 0
        may_end = self._config.run.max_empty_steps <= self._config.run.num_steps
        if is_first and may_end and has_too_few_answers(self._config, vote):
            self.write(vote, step, has_learner=False)
            self._log.flush()
            raise unread(self._config, vote, self._log)

    def write(self, vote: StepVote, step: int, *, has_learner: bool, left_out: Sequence[int] = ()) -> None:
        """Record each group's outcome in the ledger, and start saving the step's completions and votes.

        The files are complete once the log has been flushed. `kept_states` explains the keyword arguments.
        """
        outcomes = kept_states(self._config, vote.receipts, has_learner=has_learner, left_out=left_out)
        for group, outcome in zip(vote.kept, outcomes, strict=True):
            group.end(outcome)
        self._log.flush()
        branch = self.scheduler.branch
        empty = vote.quarantined + vote.skipped
        ended = sorted(vote.groups + empty, key=lambda group: group.key.group_id)
        self._ledger.append([_ledger_row(step, group) for group in ended])
        self._log.close_step(step, branch, Role.TRAIN, vote.groups, [group.key for group in empty])
        if vote.teachers:
            self._log.close_step(step, branch, Role.TEACHER, vote.teachers)

    def update_history(self, vote: StepVote) -> list[Visit]:
        """Add a finished step's votes to the history, and return how each compares with its prompt's earlier votes."""
        return record_votes(self._config, self._history, vote, self._adaptive)


def record_votes(config: RunConfig, history: LabelHistory, vote: StepVote, adaptive: AdaptiveSampling) -> list[Visit]:
    """Add a step's votes to `history`, and return how each of `vote.groups` compares with its earlier votes.

    With `voting.labels=remembered`, each completion that adaptive sampling did not generate counts as a vote for the
    expected answer. Otherwise a prompt's contested steps would outweigh its unanimous ones.
    """
    full_size = config.rollout.completions_per_prompt if vote.left_out else 0
    visits = history.visit_groups(vote.prompt_ids, vote.tallies, vote.resolutions, full_size)
    for group in vote.groups:
        if (streaks := adaptive.new_streaks(group)) is not None:
            history.set_streaks(group.prompt.prompt_id, streaks)
    if uses_past_votes(config.voting):
        for group in vote.left_out:
            history.add_votes(group.prompt.prompt_id, adaptive.missing_votes(group))
    return visits


def _ledger_row(step: int, group: Group) -> LedgerRow:
    assert group.end_state is not None
    return LedgerRow(
        branch=group.key.branch,
        group_id=group.key.group_id,
        step=step,
        end_state=group.end_state,
        versions=group.receipt.versions if group.receipt else (),
        tokens_hash=group.receipt.content_hash if group.receipt else "",
        reward_hash=group.rewards.reward_hash if group.rewards else "",
        prompt_id=group.prompt.prompt_id,
    )
