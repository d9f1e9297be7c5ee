"""Checks that a resumed run has the data that it started with, even if its prompts are now rendered differently."""

from __future__ import annotations

from pathlib import Path

from quorum.configs.load import follows_other_rules
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.data.model_files import load_tokenizer
from quorum.data.sources.reasoning_gym_source import PREFIX
from quorum.data.sources.stored_questions import has_words_of, read_questions
from quorum.errors import DataError
from quorum.types import Role
from quorum.utils.terminal import shell_quote

from ...records.checkpoint import latest_name
from ...records.fork_record import first_group_id
from ...records.group_table import read_file
from ...records.run_config import stored_config
from ...records.run_dir import read_info
from ...records.run_reader import RunReader
from ...records.split_record import held_out_parts
from ..inputs import load_run_prompts
from ..labels import needs_pairs


def check_same_prompts(path: Path, new: RunConfig, prompts_hash: str) -> None:
    """Raise DataError unless the run in `path` started with the data of `new`, whose prompts have this hash."""
    held = read_info(path).prompts_hash
    if not held:
        raise DataError(f"{path} contains an evaluation, not a training run, so there is nothing to resume.")
    if held == prompts_hash or _is_rendered_differently(path, new):
        return
    where = "data.groups" if new.run.mode == "train_only" else "data.train"
    raise DataError(
        f"The training prompts in {where} differ from those that run {path} started with, so its saved groups "
        "would not match them. Restore the original data, or fork the run with `--resume "
        f"{shell_quote(path / 'checkpoints' / (latest_name(path) or 'step-N'))} run.dir=NEW`."
    )


def has_same_data(path: Path, new: RunConfig, old: RunConfig) -> bool:
    """Return whether the files of `new` hold the prompts on which the run in `path` has trained under `old`."""
    return has_stored_hash(new, old, path) or _is_rendered_differently(path, new)


def changes_extractor(new: RunConfig, stored: RunConfig) -> bool:
    """Return whether a resume selects another extractor, to which the format instruction of the prompts is adapted."""
    new_names, stored_names = ([source.extractor for source in one.data.train] for one in (new, stored))
    return new.voting.extractor.name != stored.voting.extractor.name or new_names != stored_names


def has_stored_hash(new: RunConfig, stored: RunConfig, path: Path) -> bool:
    """Return whether the data of `new`, with the run's extractors and prompt limit, gives its training prompts."""
    pairs = zip(new.data.train, stored.data.train, strict=True)
    sources = [changed(source, {"extractor": before.extractor}) for source, before in pairs]
    # Under other rules a prompt may exceed the limit. Dropping it changes the hash.
    settings = {"data.max_prompt_tokens": stored.data.max_prompt_tokens, "data.on_long_prompt": "drop"}
    config = changed(new, settings | {"voting.extractor": stored.voting.extractor})
    try:
        prompts = load_run_prompts(config, sources, load_tokenizer(config.model))
    except DataError:  # The checks of the run report what prevents it from loading its prompts.
        return False
    return prompts.content_hash() == read_info(path).prompts_hash


def stored_prompts(path: Path, role: Role) -> dict[str, str]:
    """Return the text of each prompt in the run's finished steps or evaluations, by prompt ID."""
    texts: dict[str, str] = {}
    for part in RunReader(path).groups(["prompt_id", "prompt_text"], role):
        texts.update(zip(part["prompt_id"].to_pylist(), part["prompt_text"].to_pylist(), strict=True))
    return texts


def _is_rendered_differently(path: Path, new: RunConfig) -> bool:
    """Return whether another extractor or other rules explain why the prompts differ from those of the run."""
    if new.run.mode == "train_only":
        return False
    if follows_other_rules(path):
        return _has_stored_questions(path, new) and not _has_other_row_count(path, new)
    stored = stored_config(path)
    return changes_extractor(new, stored) and has_stored_hash(new, stored, path)


def _has_stored_questions(path: Path, new: RunConfig) -> bool:
    """Return whether each stored prompt has the words of its row's question."""
    trained = stored_prompts(path, Role.TRAIN)
    all_rows = [changed(source, {"part": "all"}) for source in new.data.train]
    all_rows = [one if one.path.startswith(PREFIX) else changed(one, {"size": None}) for one in all_rows]
    questions = read_questions(all_rows)
    # Today's rules leave out a generated problem whose answer is wrong.
    may_lack_rows = any(source.path.startswith(PREFIX) for source in all_rows)
    if not may_lack_rows and not trained.keys() <= questions.keys():
        return False
    is_divided = any(held_out_parts(new, source) for source in new.data.train)
    evaluated = stored_prompts(path, Role.EVAL) if is_divided else {}
    texts = evaluated | trained
    return all(has_words_of(text, questions[key]) for key, text in texts.items() if key in questions)


def _has_other_row_count(path: Path, new: RunConfig) -> bool:
    """Return whether rows were added or removed, which shows in a first step that has the same texts in another order.

    The result is False wherever the rules can change the number of training prompts too.
    """
    section, files = new.evaluation, RunReader(path).files()
    is_sample = bool(section.max_prompts or section.skip_prompts) or any(source.size for source in section.data)
    may_gain_rows = is_sample and any(source.part == "train" for source in new.data.train)
    if not files or may_gain_rows or any(source.path.startswith(PREFIX) for source in new.data.train):
        return False
    prompts = load_run_prompts(new, new.data.train, load_tokenizer(new.model))
    texts = dict(zip(prompts.column("prompt_id"), prompts.column("text"), strict=True))
    if any(texts.get(prompt_id) != text for prompt_id, text in stored_prompts(path, Role.TRAIN).items()):
        return False
    order = prompts.order(new.run.seed, new.data.shuffle, in_pairs=needs_pairs(new))
    groups = read_file(files[min(files)].path, ["group_id", "prompt_id"]).to_pylist()
    first = first_group_id(path)
    positions = {group["group_id"] - first: group["prompt_id"] for group in groups if group["group_id"] >= first}
    return any(order.prompt_at(position).prompt_id != prompt_id for position, prompt_id in positions.items())
