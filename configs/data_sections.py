"""Defines the settings of the data sets and of their prompts."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from pydantic import (
    Field,
    PrivateAttr,
    field_validator,
    model_validator,
)

from .sections import (
    NonNegativeInt,
    PositiveInt,
    Section,
    UserPath,
)


class ColumnNames(Section):
    """Names of a data set's columns. A dotted name selects a nested field, as in `reward_model.ground_truth`."""

    prompt: str = "prompt"
    """Column that holds the prompt, as a string or a list of chat messages with role and content. If the data has no
    `prompt` column, Quorum tries `problem`, `question`, `messages`, `conversations`, `conversation`, `query`,
    `instruction` and `text`, and then `question_stem`, `ctx`, `goal`, `sentence`, `input` and `inputs`.
    """
    answer: str | None = None
    """Column that holds the ground-truth answer for measuring accuracy. If unset, Quorum tries common names such as
    `answer`, `reward_model.ground_truth`, `ground_truth` and `solution`. For a worked solution, the final answer is
    extracted, for example from the last box or after a closing "####".
    """
    paraphrase: str | None = None
    """Column that holds a paraphrase of the prompt. Each row then gives two prompts, the original and the paraphrase.
    `voting.labels: cross_view` requires this column.
    """
    id: str | None = None
    """Column that holds a unique, stable ID for each row. None uses the row index."""
    data_source: str | None = None
    """Column that holds the name of each row's data set. If unset, Quorum uses the column `data_source` if there is
    one, and otherwise the file name.
    """
    tools: str | None = None
    """Column that holds the tools that the model may call, as a list of JSON Schema definitions or as JSON text. The
    chat template inserts them into the prompt. None passes no tools, even if the data has a column named `tools`.
    """


@dataclass(frozen=True, slots=True)
class HeldOutPrompts:
    """The prompts that a run holds out of one data set. They are no setting, so they never make two sources differ."""

    name: str = field(default="", compare=False)
    """The data set's name in `prompt_ids`."""
    id_column: str | None = field(default=None, compare=False)
    """The column from which `prompt_ids` are built, or None for the row's position."""
    prompt_ids: tuple[str, ...] = field(default=(), compare=False)
    """Without any, the source's seed chooses the held-out prompts."""
    excluded_ids: tuple[str, ...] = field(default=(), compare=False)
    """The prompts that are not trained on, because the run evaluates their questions from another data set."""
    excludes_variants: bool = field(default=False, compare=False)
    """Whether questions that differ from a held-out one only in case or indentation stay out of training too."""


class DataSource(Section):
    """One data set of prompts."""

    path: UserPath
    """A JSON, CSV or Parquet file or glob, a `datasets` directory, a Hub name, or `reasoning_gym:TASK`."""
    format: Literal["auto", "jsonl", "csv", "parquet", "datasets", "hub", "reasoning_gym"] = "auto"
    """Format of the data. `auto` detects it from the path. `jsonl` also reads other JSON layouts, such as a list."""
    share: Annotated[float, Field(gt=0, le=1)] | None = None
    """Fraction of the training prompts to take from this source. None mixes sources in proportion to their sizes."""
    split: str = "train"
    """Split to read from a `datasets` directory, a Hub data set or a JSON file with one list per split. If unset, a
    run's evaluation prefers `validation`, and `quorum eval` prefers `test`. Either falls back to the other, and then to
    the only split.
    """
    part: Literal["all", "train", "held_out"] = "all"
    """The rows to use. `held_out` is a random 10% of the distinct prompts, but at most 200, and `train` is the rest.
    `held_out` has one copy of each of its prompts, and `train` has none of them. If unset, Quorum may set it.
    """
    columns: ColumnNames = ColumnNames()
    """Names of the columns that hold the prompt, the answer and other fields."""
    prompt_template: str | None = None
    """Text that builds each question from columns, as in `"{premise} Does it follow that {claim}?"`. `{choices}` gives
    the lettered choices. The template cannot name an answer column. None adds the choices, passage and input of the
    common layouts to the prompt column, and `"{question}"` uses the column `question` alone.
    """
    references: UserPath | None = None
    """Separate Parquet or JSONL file with the ground-truth answers. Its rows are matched to the prompts by
    `columns.id`. If unset, the answers come from the data's answer column, or from the answer file that `quorum data`
    wrote next to the prompts.
    """
    task_options: dict[str, Any] = {}
    """Options of a reasoning-gym task, under the names that reasoning-gym uses."""
    size: PositiveInt | None = None
    """Read only this many rows from the start of the data. A reasoning-gym task requires this setting and generates
    this many prompts.
    """
    seed: NonNegativeInt = 0
    """Random seed for choosing the rows of `part`, and for generating a reasoning-gym task."""
    extractor: str | None = None
    """Name of the answer extractor for this data set. None uses `voting.extractor`."""
    system_prompt: str | None = None
    """System prompt for this data set. None uses `data.system_prompt`, and "" adds no system prompt."""
    prompt_suffix: str | None = None
    """Text appended to this data set's questions. None uses `data.prompt_suffix`, and "" appends nothing."""
    continue_final_message: bool = False
    """Whether the model continues a prompt's final assistant turn (a prefill). Enable this only if those turns do not
    reveal the answer. A turn that is only an opening tag, such as `<think>`, is always continued.
    """
    _hidden_columns: tuple[str, ...] = PrivateAttr(default=())
    _id_path: str | None = PrivateAttr(default=None)
    _held_out: HeldOutPrompts = PrivateAttr(default=HeldOutPrompts())
    _prefill: str = PrivateAttr(default="")

    @property
    def prefill(self) -> str:
        """The start of the answer for each row that has none. An evaluation takes it from the training prompts."""
        return self._prefill

    def with_prefill(self, prefill: str) -> DataSource:
        """Return a copy of this source with the given value of `prefill`."""
        copy = self.model_copy()
        copy._prefill = prefill
        return copy

    @property
    def held_out(self) -> HeldOutPrompts:
        """The prompts by which a run has fixed the parts `train` and `held_out`."""
        return self._held_out

    def with_held_out(self, prompts: HeldOutPrompts) -> DataSource:
        """Return a copy of this source with the given value of `held_out`."""
        copy = self.model_copy()
        copy._held_out = prompts
        return copy

    @property
    def id_path(self) -> str:
        """The path from which prompt IDs are built. It differs from `path` only if a stored run's data has moved."""
        return self._id_path or self.path

    def with_id_path(self, path: str | None) -> DataSource:
        """Return a copy of this source with the given value of `id_path`."""
        copy = self.model_copy()
        copy._id_path = None if path == self.path else path
        return copy

    @property
    def hidden_columns(self) -> tuple[str, ...]:
        """The run's `voting.columns`, which only `prompt_template` can add to a prompt."""
        return self._hidden_columns

    def hiding(self, columns: tuple[str, ...]) -> DataSource:
        """Return a copy of this source with the given value of `hidden_columns`."""
        copy = self.model_copy()
        copy._hidden_columns = columns
        return copy


class DataSection(Section):
    """The training prompts and how they are rendered."""

    train: tuple[DataSource, ...] = Field(min_length=1)
    """The data sets to train on. They are concatenated."""
    groups: UserPath | None = None
    """The earlier run whose stored completions are trained on if `run.mode` is `train_only`. Give a directory or a name
    under `runs/`. The completions are used in their original order.
    """
    shuffle: bool = True
    """Whether to shuffle the prompts in each epoch, using `run.seed`. If false, they are used in file order."""
    chat_template: str = "auto"
    """Chat template for the prompts. `auto` uses the tokenizer's template if it has one, and `never` uses plain text.
    Any other value is a Jinja template or the path of one.
    """
    chat_template_kwargs: dict[str, Any] = {}
    """Keyword arguments for the chat template, such as `{enable_thinking: false}`."""
    system_prompt: str = ""
    """System prompt for every prompt that does not already have one."""
    prompt_suffix: str = ""
    """Text appended to the last user turn, such as "Think step by step. Put the final answer in a box." It is not
    appended to a prompt that already ends with it. If a prompt already asks for an answer format, the sentence about
    the format is omitted, which leaves "Think step by step." in this example.
    """
    max_prompt_tokens: PositiveInt = 1024
    """Maximum prompt length in tokens. `on_long_prompt` decides what happens to longer prompts. If unset, Quorum raises
    it to at most 8,192 for longer prompts.
    """
    on_long_prompt: Literal["drop", "error"] = "drop"
    """How to handle a prompt longer than `max_prompt_tokens`. `drop` skips and counts it, and `error` stops the run."""

    @property
    def is_template_named(self) -> bool:
        """Whether `chat_template` is a keyword such as `auto`, as opposed to a template or a path."""
        return self.chat_template in ("auto", "never")

    @field_validator("system_prompt", "prompt_suffix", mode="before")
    @classmethod
    def _accept_no_value(cls, value: Any) -> Any:
        """Read a YAML key without a value, such as `system_prompt:`, as empty text."""
        return "" if value is None else value

    @field_validator("chat_template_kwargs")
    @classmethod
    def _check_arguments(cls, arguments: dict[str, Any]) -> dict[str, Any]:
        for name, value in arguments.items():
            if isinstance(value, str) and value.lower() in ("on", "off", "yes", "no", "true", "false"):
                raise ValueError(
                    f"{name}: {value!r} is a string, which a chat template always treats as true; write true or false "
                    "without quotes"
                )
        return arguments

    @model_validator(mode="after")
    def _check_shares(self) -> DataSection:
        shares = [source.share for source in self.train]
        total = sum(share or 0.0 for share in shares)
        if None not in shares and abs(total - 1) > 1e-6:
            raise ValueError(
                f"the `share` values in data.train add up to {total:g}, not 1. Correct them, or remove `share` from "
                "one source so that it gets the remainder."
            )
        if None in shares and total >= 1:
            raise ValueError(
                f"the `share` values in data.train add up to {total:g}, which leaves nothing for the sources without a "
                "`share`. Lower the values so that their sum is below 1, or remove those sources."
            )
        return self
