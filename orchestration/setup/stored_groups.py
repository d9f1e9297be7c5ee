"""Lets a run train on the completions that another run has saved (`run.mode=train_only`).

A group is one prompt with its completions. An actor reads each group on demand, so the driver never holds completion
tokens. The stored votes are ignored, and every group is voted on again. No ground truth is read.
"""

from __future__ import annotations

from collections import ChainMap, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from heapq import merge
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from quorum.configs.schema import RunConfig
from quorum.data.prompts.loading import PromptSet
from quorum.data.prompts.render import RenderedText, Renderer
from quorum.data.sources.declarations import DeclarationReader
from quorum.data.sources.identity import extractors_by_prompt
from quorum.data.sources.voting_columns import columns_by_prompt
from quorum.errors import ConfigError, DataError
from quorum.types import EndState, GroupKey, Prompt, Role, RolloutGroup, RolloutMetadata

from ..records.group_log import RECOVERED, on_this_node
from ..records.group_table import closed_files, group_at, read_file
from ..records.jsonl import FILE_NAME, stream_rows
from ..records.log_client import RecoveredGroup, RecoveredGroups
from ..records.run_config import stored_config
from ..records.settings_log import has_settings
from ..records.stretches import config_of_attempt
from .checks.adaptive_checks import settings_that_need_full_groups

_COLUMNS = ("group_id", "prompt_id", "data_source", "prompt_text", "prompt_token_ids", "loss_weight", "question_hash")


@dataclass(frozen=True, slots=True)
class GroupSource:
    """An index of the completions that another run has saved, for training on them without samplers.

    Each entry is a group: one prompt with its completions. Groups are used in the order in which they were saved.
    """

    path: Path
    """The directory of the run that generated the completions."""
    places: tuple[tuple[str, int], ...]
    """The (file path, row number) at which each prompt's completions are stored, in step order."""
    prompts: PromptSet
    """The prompts of the stored completions, in step order. A prompt that was used twice appears twice."""
    content_hash: str
    """A hash of the stored prompts. A resumed run uses it to check that its training data has not changed.

    Only the first step's prompts are hashed, so the run that generates the completions can keep adding steps.
    """
    loss_weights: tuple[float | None, ...] = ()
    """The factor that adaptive sampling put on each prompt's loss, in step order. None where it was off."""


def find_groups(config: RunConfig, tokenizer: Any) -> GroupSource:
    """Index the completions saved by the run that `data.groups` names, and check that this run can train on them.

    Raises:
        DataError: there are no groups, a file cannot be read, or another tokenizer produced the tokens.
        ConfigError: there are too few groups for run.num_steps, or they were generated with other sampling settings.
            It is also raised if a setting needs completions that adaptive sampling did not generate.
    """
    path = _folder(config.data.groups or "")
    columns, declarations = columns_by_prompt(config), DeclarationReader.of_run(config)
    places: list[tuple[str, int]] = []
    prompts: list[Prompt] = []
    weights: list[float | None] = []
    for place, prompt, weight in _stored_groups(path, extractors_by_prompt(config)):
        if columns and prompt.prompt_id not in columns:
            raise DataError(
                f"Cannot read voting.columns for the stored prompt {prompt.prompt_id}, because data.train does not "
                f"contain that prompt. Set data.train to the data that the run {path} used."
            )
        places.append(place)
        declared = declarations.get(prompt.prompt_id)
        prompts.append(replace(prompt, columns=columns.get(prompt.prompt_id, {}), declared=declared))
        weights.append(weight)
    if 0 in weights and (problems := settings_that_need_full_groups(config)):
        raise ConfigError([f"The run {path} used adaptive sampling, but {problem}." for problem in problems])
    if not places:
        raise DataError(
            f"data.groups={config.data.groups}: {path} has no completed training step. Use a run that has one."
        )
    per_step = config.rollout.prompts_per_step
    if len(places) < config.run.num_steps * per_step:
        raise ConfigError(
            f"data.groups={config.data.groups} has {len(places):,} groups, enough for {len(places) // per_step} steps "
            f"at rollout.prompts_per_step={per_step}, but run.num_steps={config.run.num_steps}. Lower one of these "
            "two settings."
        )
    used = places[: config.run.num_steps * per_step * config.voting.batch.max_rounds]
    _check_sampling(config, path, {Path(file).name for file, _ in used})
    _check_tokenizer(config, path, prompts[0], tokenizer)
    first = PromptSet(tuple(prompts[:per_step]))
    return GroupSource(path, tuple(places), PromptSet(tuple(prompts)), first.content_hash(), tuple(weights))


def stored_completion_limit(config: RunConfig) -> int | None:
    """Return the first completion limit of the run that `data.groups` names, or None if it is unknown."""
    if config.data.groups is None:
        return None
    try:
        path = _folder(config.data.groups)
    except DataError:  # The checks report a missing run.
        return None
    if not has_settings(path):
        return None
    first_attempt = next((file.incarnation for file in closed_files(path).values()), 0)
    return config_of_attempt(path, stored_config(path), first_attempt).rollout.max_completion_tokens


def _folder(name: str) -> Path:
    for candidate in (Path(name), Path("runs") / name):
        if (candidate / "groups").is_dir():
            return candidate.absolute()
    raise DataError(f"data.groups={name} is not a run. Give a directory that contains groups/, or a name under runs/.")


def _stored_groups(path: Path, extractors: Mapping[str, str]) -> Iterator[tuple[tuple[str, int], Prompt, float | None]]:
    """Yield (file path and row number, prompt, loss weight) for each prompt of each completed step of a run.

    A prompt that adaptive sampling skipped has no stored completions. Its latest earlier completions are yielded with
    weight 0, so that the following prompts stay in their original steps.
    """
    skipped = defaultdict(list)
    for fields in stream_rows(path / FILE_NAME, EndState.SKIPPED):
        if fields["end_state"] == EndState.SKIPPED:
            skipped[fields["step"], fields["branch"], fields["incarnation"]].append(fields)
    latest: dict[str, tuple[tuple[str, int], Prompt]] = {}
    for _, file in sorted(closed_files(path).items()):
        found = []
        for number, row in enumerate(read_file(file.path, _COLUMNS).to_pylist()):
            prompt = Prompt(
                prompt_id=row["prompt_id"],
                data_source=row["data_source"],
                token_ids=np.asarray(row["prompt_token_ids"], dtype=np.int32),
                text=row["prompt_text"],
                question_hash=row["question_hash"] or "",
                extractor=extractors.get(row["prompt_id"]),
            )
            found.append((row["group_id"], (str(file.path.absolute()), number), prompt, row["loss_weight"]))
        missing = [one for one in skipped[file.step, file.branch, file.incarnation] if one["prompt_id"] in latest]
        stand_ins = [(one["group_id"], *latest[one["prompt_id"]], 0.0) for one in missing]
        latest |= {prompt.prompt_id: (place, prompt) for _, place, prompt, _ in found}
        yield from (entry[1:] for entry in merge(found, stand_ins, key=itemgetter(0)))


def _check_sampling(config: RunConfig, path: Path, file_names: Collection[str]) -> None:
    """Raise ConfigError unless the run in `path` has generated these group files with the sampling of `config`."""
    if not has_settings(path):
        return
    source = stored_config(path)
    first_steps: dict[int, int] = {}
    for step, file in closed_files(path).items():
        if file.path.name in file_names:
            first_steps.setdefault(file.incarnation, step)
    for incarnation, step in first_steps.items():
        drawn = config_of_attempt(path, source, incarnation).rollout
        for name in ("temperature", "top_p", "top_k", "min_p", "max_completion_tokens"):
            held, wanted = getattr(drawn, name), getattr(config.rollout, name)
            if held != wanted:
                when = f" from step {step + 1} on" if step else ""
                fix = "Lower run.num_steps to use only the earlier groups" if step else f"Set rollout.{name}={held:g}"
                raise ConfigError(
                    f"The groups in {path} were generated with rollout.{name}={held:g}{when}, but this run uses "
                    f"{wanted:g}. The learner would assume the wrong sampling distribution. {fix}."
                )


def _check_tokenizer(config: RunConfig, path: Path, prompt: Prompt, tokenizer: Any) -> None:
    read = Renderer(tokenizer, config.data).tokenize([RenderedText(prompt.text, (), whole) for whole in (True, False)])
    if not any(np.array_equal(ids, prompt.token_ids) for ids in read):
        raise DataError(
            f"The tokenizer of {config.model.path} does not reproduce the tokens of the first prompt stored in {path}. "
            "Set model.path to the model that generated the groups, or to one with the same tokenizer."
        )


class StoredGroupReader:
    """A Ray actor that reads another run's saved completions on demand. It caches the most recently read file."""

    def __init__(self, places: Sequence[tuple[str, int]]) -> None:
        """Create a reader. `places` gives the (file path, row number) of each prompt's saved completions."""
        self._places = places
        self._last: tuple[str, pa.Table] | None = None

    def fetch(self, key: GroupKey) -> tuple[RolloutMetadata, RolloutGroup, None]:
        """Load one prompt's saved completions. `key.group_id` is their position in the saved order.

        Returns:
            (metadata, the completions relabeled with `key`, None). None takes the place of the vote counts, which are
            computed anew.

        Raises:
            DataError: the file cannot be read.
        """
        path, row = self._places[key.group_id]
        if self._last is None or self._last[0] != path:
            self._last = (path, read_file(Path(path)))
        held = group_at(self._last[1], row)
        group = replace(held, group_id=key.group_id, branch=key.branch, role=key.role)
        return RolloutMetadata.of(group, sampler_id=RECOVERED, num_prefilled_tokens=0, seconds=0.0), group, None


def with_stored_groups(
    source: GroupSource | None, recovered: Mapping[GroupKey, RecoveredGroup | None], branch: int
) -> Mapping[GroupKey, RecoveredGroup | None]:
    """Return all saved completions that the run can use instead of generating new ones.

    Args:
        source: another run's completions in `train_only` mode, or None.
        recovered: this run's completions from before a restart. They take precedence over `source`.
        branch: the number of rollbacks so far, which is part of each key.
    """
    if source is None:
        return recovered
    keys = (GroupKey(branch, Role.TRAIN, number) for number in range(len(source.places)))
    return ChainMap(recovered, open_stored_groups(source.places, keys))  # type: ignore[arg-type]


def open_stored_groups(places: Sequence[tuple[str, int]], keys: Iterable[GroupKey]) -> RecoveredGroups:
    """Start a `StoredGroupReader` for `places`, and return its groups. The actor ends when the result is dropped."""
    import ray

    actor = ray.remote(StoredGroupReader).options(num_cpus=0, scheduling_strategy=on_this_node())
    return RecoveredGroups(actor.remote(places), keys)
