"""Label sources decide whose answers determine a prompt's label. The setting `voting.labels` selects one.

Besides the policy's completions of the prompt, votes can come from a teacher model, a paraphrase of the prompt, earlier
steps or a given label. The code calls these outside voters the jury. Their answers are compared with the policy's
answers in the same way as the policy's answers are compared with each other.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Annotated, Literal

from pydantic import Field, model_validator

from quorum.configs.schema import Plugin
from quorum.configs.sections import GroupSize, Ramp, Share, Temperature, UserPath, WorkerCount
from quorum.configs.validation import choose
from quorum.registry import Entry, Options, Registry, declare_built_ins
from quorum.types import Tally

from .election import Ballots, Electorate, count

Supply = Literal["none", "past", "teacher", "views", "revealed"]
"""Says where extra votes on a prompt come from, beyond the policy's current completions of it.

- "none": There are no extra votes.
- "past": The completions of the same prompt in earlier steps.
- "teacher": The completions of a teacher model.
- "views": The completions of a paraphrase of the prompt.
- "revealed": A ground-truth answer or an entry in a label table.
"""


@dataclass(frozen=True, slots=True)
class LabelSource:
    """Describes which votes select a group's label, and where any votes from outside the group come from."""

    electorate: Electorate
    """Whose votes select the label when outside voters, such as a teacher model, have answered the prompt.

    The choices are the group's own completions, the outside voters, or a combination. See `Electorate`.
    """
    supply: Supply
    needs_jury: bool = False
    """Whether a prompt gets no label if no outside voter, such as a teacher model, has answered it.

    If False, the policy's own completions select the label in that case.
    """
    min_backing: int = 1
    """The number of outside votes, such as a teacher's, that an answer needs before it can win.

    This applies only if `electorate` is "backed".
    """

    def voters(self, tally: Tally) -> Electorate:
        """Return whose votes select this group's label: its own completions, outside voters or a combination.

        Normally this is `self.electorate`. If no outside voter answered the prompt and `self.needs_jury` is False, the
        group's own completions vote.
        """
        return self.electorate if tally.jury or self.needs_jury else "own"

    def ballots(self, tally: Tally) -> Ballots:
        """Return the number of votes for each answer in `tally`, counting only the voters that this source allows."""
        return count(tally, self.voters(tally), self.min_backing)


class TeacherOptions(Options):
    """Options of label sources that use a frozen teacher model."""

    model: UserPath | None = None
    """The teacher's directory or Hugging Face Hub name. If unset, the run's initial model is the teacher."""
    num_completions: GroupSize = 16
    """The number of teacher completions per prompt."""
    temperature: Temperature = 1.0
    """The sampling temperature of the teacher."""
    num_samplers: WorkerCount = 1
    """The number of samplers dedicated to the teacher."""


class AnchorOptions(TeacherOptions):
    """Options of the `anchored` label source, in which only answers that a frozen teacher also gave can win."""

    num_completions: GroupSize = 8
    """The number of teacher completions per prompt."""
    min_votes: Annotated[int, Field(ge=1)] = 2
    """The number of teacher completions that must give an answer before that answer can win. A value above 1 excludes
    answers that the teacher gave once by chance.
    """

    @model_validator(mode="after")
    def _check_votes(self) -> AnchorOptions:
        if self.min_votes > self.num_completions:
            raise ValueError(
                f"min_votes ({self.min_votes}) exceeds num_completions ({self.num_completions}), so no answer could "
                "win. Lower voting.labels.options.min_votes or raise voting.labels.options.num_completions."
            )
        return self


class AverageTeacherOptions(Options):
    """Options of a teacher that is an exponential moving average of the policy (arXiv 2512.13070, 2508.00410)."""

    num_completions: GroupSize = 8
    """The number of teacher completions per prompt."""
    num_samplers: WorkerCount = 1
    """The number of samplers dedicated to the teacher. The decay rate of the teacher's moving average is a separate
    setting, `learner.average_decay`.
    """
    temperature: Temperature = 1.0
    """The sampling temperature of the teacher."""


class NoiseOptions(Options):
    """Options for deliberately adding noise to given labels."""

    noise: Share = 0.0
    """The fraction of labelled prompts whose label is replaced with that of another prompt."""
    seed: int = 0
    """The random seed for choosing which prompts get a label and which labels are corrupted. It is combined with the
    prompt ID.
    """


class GroundTruthOptions(NoiseOptions):
    """Options for training on ground-truth answers, for some prompts or for all (the fully labelled baseline)."""

    share: Ramp = Ramp.constant(1.0)
    """The fraction of prompts that use their ground-truth answer as the label. The other prompts use the vote. Give a
    number or a schedule `{start, end, steps, begin, shape}`. One step of the schedule is `rollout.prompts_per_step`
    groups, including groups that are dropped. If dropped groups are replaced, the schedule therefore advances faster
    than training. When the fraction rises, the prompts that were already chosen stay chosen.
    """
    data_sources: tuple[str, ...] = ()
    """Use ground-truth answers only for prompts from these data sources. An empty list means all sources."""

    @model_validator(mode="after")
    def _check_share(self) -> GroundTruthOptions:
        if not self.share.greatest:
            raise ValueError(
                "The option share, the fraction of prompts that get a ground-truth label, is 0 at every step. "
                "Set it above 0, or use voting.labels=vote."
            )
        return self


class TableOptions(NoiseOptions):
    """Options of the `table` label source, which reads labels written by `quorum label`."""

    path: UserPath
    """The path of a Parquet file with the columns `prompt_id` and `label`."""
    min_agreement: Share = 0.0
    """Labels whose value in the table's `agreement` column is below this threshold are ignored."""
    missing: Literal["vote", "drop"] = "vote"
    """How to handle a prompt without a label in the table: `vote` uses the group's vote, `drop` gives it no label."""


LABEL_SOURCES: Registry = {
    "vote": Entry(LabelSource("own", "none")),
    "remembered": Entry(LabelSource("pooled", "past")),
    "teacher": Entry(LabelSource("jury", "teacher", needs_jury=True), TeacherOptions),
    "pooled_teacher": Entry(LabelSource("pooled", "teacher"), TeacherOptions),
    "ema_teacher": Entry(LabelSource("jury", "teacher", needs_jury=True), AverageTeacherOptions),
    "momentum": Entry(LabelSource("pooled", "teacher"), AverageTeacherOptions),
    "anchored": Entry(LabelSource("backed", "teacher", needs_jury=True), AnchorOptions),
    "cross_view": Entry(LabelSource("jury", "views", needs_jury=True)),
    "table": Entry(LabelSource("jury", "revealed"), TableOptions),
    "ground_truth": Entry(LabelSource("jury", "revealed"), GroundTruthOptions),
}
"""The registry of label sources, which maps each name allowed in `voting.labels` to a `LabelSource`.

The experimental controls `random`, `format_only` and `inverted` are not label sources. They are in `VOTE_RULES`.
"""
declare_built_ins("labels", LABEL_SOURCES)


def make_source(plugin: Plugin) -> tuple[LabelSource, Options]:
    """Return the configured label source and its validated options.

    Raises:
        ConfigError: The name is unknown or the options are invalid.
    """
    source: LabelSource
    source, options = choose(LABEL_SOURCES, plugin, "voting.labels")
    if isinstance(options, TableOptions) and options.missing == "drop":
        return replace(source, needs_jury=True), options
    if isinstance(options, AnchorOptions):
        return replace(source, min_backing=options.min_votes), options
    return source, options
