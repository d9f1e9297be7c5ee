"""Checks and loads the sources of training labels other than a prompt's own majority vote.

Depending on `voting.labels`, a vote can need the answers to a paraphrase of the prompt, a table of precomputed labels,
or ground truth.
"""

from __future__ import annotations

from collections.abc import Sequence

from quorum.configs.schema import Plugin, RunConfig
from quorum.data.ground_truth.references import (
    REVEAL,
    Dispenser,
    References,
    is_in_random_fraction,
    load_label_table,
    load_references,
)
from quorum.data.prompts.loading import PromptSet
from quorum.errors import ConfigError, DataError
from quorum.types import Prompt
from quorum.voting.sources import GroundTruthOptions, TableOptions, make_source

from .label_table import match_rows, refuse_unfinished


def needs_pairs(config: RunConfig) -> bool:
    """Return whether each prompt gets its label from the answers to a paraphrase of that prompt.

    In that case, a prompt and its paraphrase must be in the same step.
    """
    return make_source(config.voting.labels)[0].supply == "views"


def check_pairs(config: RunConfig) -> None:
    """Reject settings that could put a prompt and its paraphrase into different steps.

    Some label sources label a prompt with the answers to its paraphrase, and the reverse. If such a pair were split
    across steps, neither prompt would get a label. The check is skipped for other label sources.

    Raises:
        ConfigError: `rollout.prompts_per_step` is odd, or `voting.batch.max_rounds` is above 1.
    """
    if not needs_pairs(config):
        return
    name, count = config.voting.labels.name, config.rollout.prompts_per_step
    problems = []
    if count % 2:
        problems.append(
            f"voting.labels={name} needs a prompt and its paraphrase in the same step, but "
            f"rollout.prompts_per_step={count} is odd. Set it to {count + 1}."
        )
    if config.voting.batch.max_rounds > 1:
        problems.append(
            f"voting.labels={name} needs a prompt and its paraphrase in the same step, but voting.batch.max_rounds "
            "replaces dropped groups one at a time. Set voting.batch.max_rounds=1."
        )
    if problems:
        raise ConfigError(problems)


def check_label_table(labels: Plugin) -> None:
    """Raise `DataError` if the label source is a table that is unfinished or cannot be read."""
    _, options = make_source(labels)
    if isinstance(options, TableOptions):
        refuse_unfinished(options.path)
        load_label_table(options.path, options.min_agreement)


def make_label_provider(config: RunConfig, prompts: PromptSet | Sequence[Prompt]) -> Dispenser | None:
    """Create the object that looks up a prompt's training label in a label table or in the ground truth.

    Return None if `voting.labels` uses neither. Ground truth is read only with `voting.labels=ground_truth`.

    Raises:
        DataError: none of the selected training prompts has a label.
    """
    _, options = make_source(config.voting.labels)
    known = prompts if isinstance(prompts, PromptSet) else PromptSet(prompts)
    if isinstance(options, TableOptions):
        table = load_label_table(options.path, options.min_agreement)
        rows = match_rows(options.path, known, config)
        labels = References({prompt_id: table.accepted(row) for prompt_id, row in rows.items()})
        dispenser = Dispenser(labels, rows, provenance="table", noise=options.noise, seed=options.seed)
        where = f"{options.path} has no label for any training prompt. Create it from this run's training data."
    elif isinstance(options, GroundTruthOptions):
        ids = [
            prompt_id
            for prompt_id, data_source in known.identities()
            if is_in_random_fraction(prompt_id, options.share.greatest, options.seed, REVEAL)
            and (not options.data_sources or data_source in options.data_sources)
        ]
        # A user's function may read a label that no answer equals, such as a record of test cases.
        references = load_references(config.data.train, config.voting, keeps_unreadable=bool(config.voting.functions))
        dispenser = Dispenser(references, ids, noise=options.noise, seed=options.seed, share=options.share)
        where = "no selected training prompt has a ground-truth answer. Set data.train.0.columns.answer=COLUMN."
    else:
        return None
    if not dispenser.num_allowed:
        raise DataError(f"voting.labels={config.voting.labels.name}: {where}")
    return dispenser
