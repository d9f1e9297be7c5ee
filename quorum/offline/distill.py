"""Offline training on a run's stored completions, as a baseline for online self-training.

The methods are supervised fine-tuning (SFT), Direct Preference Optimization (DPO) and Self-Consistency Preference
Optimization (ScPO). ScPO is DPO with each pair weighted by the difference in votes between its two answers.
"""

from __future__ import annotations

import importlib.util
import json
import os
import random
import shutil
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, NamedTuple

from quorum.configs.schema import ModelSection, RunConfig
from quorum.data.model_files import check_model_dir, check_trainable
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.step_ranges import steps_text
from quorum.orchestration.setup.checks.weight_checks import check_tensors

from ..errors import ConfigError, DataError, ResourceError
from ..utils.storage import storage_errors, write_atomic

_COLUMNS = (
    *("branch", "group_id", "prompt_token_ids", "cluster", "sizes", "label_cluster", "provenance"),
    *("completions.token_ids", "completions.finish_reason", "observations"),
)


Method = Literal["sft", "dpo", "scpo"]
METHODS: tuple[Method, ...] = ("sft", "dpo", "scpo")
FILE_NAME = "distill.json"
MIN_VOTES = {"sft": 0, "dpo": 2, "scpo": 2}
"""The default of --min-votes for each training method.

A preference pair is used only if its chosen answer received more than this number of votes.
"""
_SKIP_REASONS = {
    "no whole completion with the label": "every completion with the label was truncated",
    "no answer is less consistent": "no other answer has fewer votes than the label",
    "only cut completions": "all candidates for the chosen or the rejected completion were truncated",
}
"""Display texts for the reasons why a prompt's completions yield no training example.

The keys are the reasons as stored in distill.json. A reason that is not listed is shown as stored.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class DistillOptions:
    """Options of offline training. Where the SRT paper (arXiv 2505.21444) gives a value, that value is the default."""

    method: Method
    model: str | None = None
    """Directory or Hub name of the initial model. None means the run's base model.

    The preference methods, `dpo` and `scpo`, also use it as their reference model.
    """
    learning_rate: float = 1e-6
    batch_size: int = 64
    """Number of completions (method `sft`) or preference pairs (methods `dpo` and `scpo`) per optimizer update."""
    micro_batch_size: int = 8
    epochs: float = 1.0
    max_tokens: int | None = None
    """Token budget for comparing methods at equal compute. Training stops after the update that reaches it."""
    beta: float = 0.1
    nll_weight: float = 1.0
    min_votes: int | None = None
    """A preference pair is used only if its chosen answer has more votes than this. None means the default, 2."""
    steps: range | None = None
    """Train only on the completions from these steps of the run. None means all steps."""
    seed: int = 0


@dataclass(frozen=True, slots=True)
class Distilled:
    """Summary of a finished offline training run."""

    path: Path
    """The output Hugging Face model directory. Its `distill.json` contains this summary."""
    method: Method
    num_groups: int
    num_examples: int
    """Number of training completions (method `sft`) or preference pairs (methods `dpo` and `scpo`)."""
    left_out: dict[str, int]
    """Maps each reason for skipping a prompt's completions, such as "no label", to how often it applied."""
    provenances: dict[str, int]
    """Maps each source of labels, such as "majority" (the model's own vote), to the number of its labels used."""
    mean_weight: float | None
    """The mean lead in votes of the chosen over the rejected answer, as a fraction of a prompt's completions.

    It is None for the method `sft`, which has no preference pairs.
    """
    num_updates: int
    num_tokens: int
    """Number of prompt and completion tokens that the policy processed."""
    first_loss: float
    last_loss: float
    seconds: float
    """Wall-clock time of training, excluding loading and saving."""


def distill(
    path: Path, out: Path, options: DistillOptions, *, say: Callable[[str], None] = lambda text: None
) -> Distilled:
    """Train a model on a run's stored completions and save it as a Hugging Face directory. The run is not modified.

    Only token IDs and votes are read from the run. Ground-truth answers and completion texts are not.

    Raises:
        ConfigError: the options conflict, or `out` already exists.
        ResourceError: TRL is not installed.
        DataError: the run has nothing to train on, or the model cannot be loaded.
        StorageError: `out` cannot be written.
    """
    began = time.monotonic()
    _check(out, options)
    config = stored_config(path)
    if config.rollout.adaptive:
        say(
            "Note: the run used adaptive sampling, so it stored fewer completions for prompts whose answers agreed. "
            "Those prompts give fewer training examples than they would in an ordinary run."
        )
    section = _model(config, options)
    check_model_dir(section)
    check_trainable(section)
    check_tensors(section)
    found, selection = _examples(path, options)
    weights = [one.weight for one in found if isinstance(one, Pair)]
    columns: dict[str, list[Any]] = {
        name: [getattr(one, name) for one in found] for name in found[0]._fields if name != "weight"
    }
    if options.method == "scpo":
        columns["weight"] = weights
    what = "completions" if options.method == "sft" else "pairs"
    say(
        f"Training with {options.method} on {len(found):,} {what} from {selection.num_groups:,} groups. Loading "
        f"{section.path}"
    )
    result = _train(config, options, section, columns, out, say)
    made = Distilled(
        path=out,
        method=options.method,
        num_groups=selection.num_groups,
        num_examples=len(found),
        left_out=dict(selection.left_out),
        provenances=dict(selection.provenances),
        mean_weight=sum(weights) / len(weights) if weights else None,
        num_updates=result.num_updates,
        num_tokens=result.num_tokens,
        first_loss=result.losses[0],
        last_loss=result.losses[-1],
        seconds=result.seconds,
    )
    _write_summary(made, options, path, section, time.monotonic() - began)
    return made


def _check(out: Path, options: DistillOptions) -> None:
    problems = []
    if options.batch_size % options.micro_batch_size:
        problems.append(
            f"micro_batch_size {options.micro_batch_size} does not divide batch_size {options.batch_size}. Make the "
            "batch size a multiple of the micro-batch size."
        )
    if options.epochs <= 0:
        problems.append(f"epochs must be greater than 0, got {options.epochs:g}.")
    if out.exists():
        problems.append(f"{out} already exists. Choose another output directory.")
    if options.method == "sft" and options.min_votes is not None:
        problems.append(
            "min_votes applies only to dpo and scpo. Remove it, because sft uses every majority completion."
        )
    if problems:
        raise ConfigError(problems)
    check_installed()
    with storage_errors(out):  # Detect an unwritable output directory before training starts.
        out.parent.mkdir(parents=True, exist_ok=True)
        TemporaryDirectory(dir=out.parent).cleanup()


def describe_skip_reason(reason: str) -> str:
    """Convert a reason for skipping a prompt, as stored in distill.json, to the text that users see."""
    return _SKIP_REASONS.get(reason, reason)


def check_installed() -> None:
    """Raise ResourceError if TRL is not installed."""
    if importlib.util.find_spec("trl") is None:
        raise ResourceError(
            "quorum distill needs TRL, which is not installed. Install it with: pip install '.[distill]'"
        )


def _model(config: RunConfig, options: DistillOptions) -> ModelSection:
    if options.model is None or options.model == config.model.path:
        return config.model
    return ModelSection(path=options.model, trust_remote_code=config.model.trust_remote_code)


def _examples(path: Path, options: DistillOptions) -> tuple[Sequence[Example | Pair], Selection]:
    """Build SFT examples or preference pairs from the run at `path`. Also return counts of used and skipped prompts.

    Raises DataError if there is nothing to train on.
    """
    rows = read_voted(path, options.steps)
    found: Sequence[Example | Pair]
    if options.method == "sft":
        found, selection = majority_examples(rows)
    else:
        found, selection = preference_pairs(rows, min_votes=_min_votes(options), seed=options.seed)
    if not found:
        why = ", ".join(
            f"{number} groups: {describe_skip_reason(reason)}" for reason, number in selection.left_out.most_common()
        )
        raise DataError(
            f"Run {path} has nothing to train on ({why or 'no group in the selected steps was voted on'}). Try other "
            "steps, another method or a lower --min-votes."
        )
    return found, selection


def _min_votes(options: DistillOptions) -> int:
    return MIN_VOTES[options.method] if options.min_votes is None else options.min_votes


def _train(
    config: RunConfig,
    options: DistillOptions,
    section: ModelSection,
    columns: dict[str, list[Any]],
    out: Path,
    say: Callable[[str], None],
) -> Any:
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    import torch

    # Set this before accelerate imports DeepSpeed, which otherwise warns that it found no accelerator.
    os.environ.setdefault("DS_ACCELERATOR", "cuda" if torch.cuda.is_available() else "cpu")
    from quorum.learner.model.sampler_parity import forces_transformers_backend
    from quorum.learner.offline import OfflineSettings, train_offline

    shared = {name: value for name, value in asdict(options).items() if name in OfflineSettings.__dataclass_fields__}
    shared["model"] = section
    settings = OfflineSettings(
        **shared,
        precision=config.learner.precision,
        gradient_checkpointing=bool(config.learner.gradient_checkpointing),
        context_length=config.max_model_len,
        transformers_backend=forces_transformers_backend(config),
    )
    return train_offline(settings, columns, out, getattr(torch, config.rollout.dtype), say)


def _write_summary(made: Distilled, options: DistillOptions, path: Path, section: ModelSection, seconds: float) -> None:
    """Write the summary to `distill.json`. If that fails, delete the output directory."""
    used_options = asdict(options) | {"min_votes": _min_votes(options), "model": section.path}
    used_options["steps"] = None if options.steps is None else steps_text(options.steps)
    facts = asdict(made) | {"path": str(made.path), "run": str(path), "options": used_options, "total_seconds": seconds}
    try:
        write_atomic(made.path / FILE_NAME, json.dumps(facts, indent=2) + "\n")
    except BaseException:
        with storage_errors(made.path):
            shutil.rmtree(made.path, ignore_errors=True)
        raise


class Example(NamedTuple):
    """An SFT example: the token IDs of a prompt and of a completion that matches its pseudo-label."""

    prompt_ids: Sequence[int]
    completion_ids: Sequence[int]


class Pair(NamedTuple):
    """A preference pair: two completions of one prompt.

    The chosen completion gives the pseudo-label as its answer. The rejected completion gives the least common answer.
    """

    prompt_ids: Sequence[int]
    chosen_ids: Sequence[int]
    rejected_ids: Sequence[int]
    weight: float
    """The pair's loss weight: (votes for the chosen answer - votes for the rejected answer) / group size.

    Only Self-Consistency Preference Optimization (`scpo`) uses it. See arXiv 2411.04109, equation 3.
    """


@dataclass(slots=True)
class Selection:
    """Counts how many prompts were used or skipped while building training examples, once per occurrence in a run."""

    num_groups: int = 0
    left_out: Counter[str] = field(default_factory=Counter)
    """Maps each reason for skipping a prompt's completions, such as "no label", to how often it applied."""
    provenances: Counter[str] = field(default_factory=Counter)
    """Maps each source of labels, such as "majority" (the model's own vote), to the number of its labels used."""


def read_voted(run_path: Path, steps: range | None = None) -> Iterator[dict[str, Any]]:
    """Yield one dict per training prompt and completed step, with the completions' token IDs and vote results.

    Prompts that were not voted on are skipped. `steps` limits the steps to read, and None reads all of them.

    Raises:
        DataError: none of the selected steps has completed, a file cannot be read, or a completion calls tools.
    """
    reader = RunReader(run_path)
    if not any(steps is None or step in steps for step in reader.files()):
        raise DataError(
            f"Run {run_path} has no completed training step{'' if steps is None else f' in {steps_text(steps)}'}."
        )
    for rows in reader.groups(_COLUMNS, steps=steps):
        if rows["observations"].null_count < len(rows):
            raise DataError(
                f"Run {run_path} has completions that call tools (rollout.tools), which `quorum distill` does not "
                "support. To train on them, use `quorum train` with run.mode=train_only."
            )
        for place in range(len(rows)):  # As Python integers, the tokens of a whole table would take too much memory.
            [row] = rows.slice(place, 1).to_pylist()
            if row["cluster"] is not None:
                yield row


def majority_examples(rows: Iterable[Mapping[str, Any]]) -> tuple[list[Example], Selection]:
    """Build one SFT example from each completion whose answer matches its prompt's pseudo-label.

    Each row holds one prompt's completions and votes. Completions truncated at the length limit are skipped, because
    they have no ending to learn from.

    Returns:
        The examples, and counts of the rows that were used or skipped.
    """
    examples: list[Example] = []
    selection = Selection()
    for row in rows:
        selection.num_groups += 1
        own = _untruncated_completions(row, [row["label_cluster"]]) if _has_label(row) else []
        if not own:
            selection.left_out["no whole completion with the label" if _has_label(row) else "no label"] += 1
            continue
        selection.provenances[row["provenance"]] += 1
        prompt = _compact(row["prompt_token_ids"])
        examples += [Example(prompt, completion) for completion in own]
    return examples, selection


def preference_pairs(rows: Iterable[Mapping[str, Any]], *, min_votes: int, seed: int) -> tuple[list[Pair], Selection]:
    """Build one preference pair for each prompt whose pseudo-label has more than `min_votes` votes.

    Each row holds one prompt's completions and votes. The chosen completion gives the pseudo-label as its answer. The
    rejected completion gives the least common answer. Completions without an answer are never used. If several
    completions qualify, one is picked at random. The same `seed` and row always give the same pick.

    Returns:
        The pairs, and counts of the rows that were used or skipped.
    """
    pairs: list[Pair] = []
    selection = Selection()
    for row in rows:
        selection.num_groups += 1
        made = _pair(row, min_votes, random.Random(f"{seed}/{row['branch']}/{row['group_id']}"))
        if isinstance(made, str):
            selection.left_out[made] += 1
            continue
        selection.provenances[row["provenance"]] += 1
        pairs.append(made)
    return pairs, selection


def _pair(row: Mapping[str, Any], min_votes: int, rng: random.Random) -> Pair | str:
    """Build a preference pair from one prompt's completions (`row`), or return the reason why there is none."""
    if not _has_label(row):
        return "no label"
    label, sizes = row["label_cluster"], row["sizes"]
    most = sizes[label]
    if most <= min_votes:
        return "too few votes"
    others = {number: size for number, size in enumerate(sizes) if size and number != label}
    least = min(others.values(), default=most)
    if least >= most:
        return "no answer is less consistent" if others else "all answers agree"
    rare = [number for number, size in others.items() if size == least]
    candidates = _untruncated_completions(row, [label]), _untruncated_completions(row, rare)
    if not all(candidates):
        return "only cut completions"
    chosen, rejected = map(rng.choice, candidates)
    return Pair(_compact(row["prompt_token_ids"]), chosen, rejected, (most - least) / len(row["completions"]))


def _compact(token_ids: list[int]) -> Sequence[int]:
    """Return the token IDs in four bytes each."""
    return array("i", token_ids)


def _has_label(row: Mapping[str, Any]) -> bool:
    return row["label_cluster"] is not None and row["label_cluster"] >= 0


def _untruncated_completions(row: Mapping[str, Any], clusters: Sequence[int]) -> list[Sequence[int]]:
    """Return the token IDs of each untruncated completion in `row` whose answer has one of the indices `clusters`."""
    return [
        _compact(completion["token_ids"])
        for completion, cluster in zip(row["completions"], row["cluster"], strict=True)
        if cluster in clusters and completion["finish_reason"] == "stop"
    ]
