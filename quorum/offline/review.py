"""Opens a review of a run, and exports its judgements as labels.

A review needs the greedy answers of the base model and of each checkpoint. This module takes them from the run's stored
evaluations if it can. It generates the missing ones, and caches them in `review/answers/`.
"""

from __future__ import annotations

import operator
import shutil
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from quorum.configs import trust
from quorum.configs.load import ONE_VIEW, source_like
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.configs.tool_sections import tool_name
from quorum.data.exported_format import with_training_format
from quorum.data.sources.rows import content_fingerprint, source_format
from quorum.data.sources.splits import FOR_SCORING
from quorum.data.sources.stored_questions import has_words_of, read_questions
from quorum.learner.checkpoint import MANIFEST
from quorum.migration import lists_question, review_key_fields
from quorum.orchestration.config_loader import registries
from quorum.orchestration.records.checkpoint import checkpoint_of_step, checkpoint_steps
from quorum.orchestration.records.checkpoint_files import STATE_FILE
from quorum.orchestration.records.evaluation_identity import attempts_with_other_sampling
from quorum.orchestration.records.fork_record import origin_step
from quorum.orchestration.records.group_table import closed_files
from quorum.orchestration.records.run_config import stored_config
from quorum.orchestration.records.run_dir import resolve_run
from quorum.orchestration.records.run_reader import RunReader
from quorum.orchestration.records.trained_questions import inherited_questions
from quorum.orchestration.setup.evaluation_data import with_evaluated_splits

from .. import __version__
from ..analysis.evaluation import MANY_CUT_OFF
from ..analysis.report.review_record import describe_fork_baseline
from ..analysis.review.items import BASE, Item, Replies, baseline_name, hash_id, make_items, read_replies
from ..analysis.review.result import DEFAULT_COUNT
from ..analysis.review.session import FOLDER, Review
from ..configs.load import follows_other_rules
from ..errors import ConfigError, DataError
from ..types import Role
from ..utils.progress import Heartbeat
from ..utils.storage import replacing, storage_errors
from ..utils.terminal import print_status, shell_quote

_GROUND_TRUTH_FIELDS: dict[str, Any] = {"references": True, "columns": {"answer"}}
"""The settings of a data source that affect only its ground truth, and not the models' answers."""


def review(
    run: str | Path,
    *,
    prompts: str | None = None,
    steps: Sequence[int] = (),
    count: int = DEFAULT_COUNT,
    include_trained: bool = False,
    overrides: Sequence[str] = (),
    say: Callable[[str], None] = print_status,
) -> Review:
    """Collect the greedy answers of a run's base model and checkpoints, and select the prompts to judge.

    In a fork with other data, the starting point stands for the base model. Models are started only for answers that
    neither the run nor an earlier review has stored.

    Args:
        run: the run's directory, or its name under `runs/`.
        prompts: a dataset of held-out prompts. By default, the run's `evaluation.data` is used.
        steps: the training steps of the models to compare with the base model. By default, these are the newest
            model and the kept checkpoints that the run evaluated. With other prompts, all kept checkpoints are used.
        count: the number of prompts to judge. Only prompts on which the models disagree are selected.
        include_trained: whether to keep prompts that the run trained on, as is usual in test-time training.
        overrides: settings to override, each as `section.field=value`.
        say: receives progress messages.

    Raises:
        ConfigError, DataError: the run has no trained model or no held-out prompts, or an argument is invalid.
        ResourceError, StageError: a model could not be started, or generation failed.
    """
    if count < 1:
        raise ConfigError(f"The number of prompts to judge must be at least 1, got {count}.")
    path = resolve_run(str(run))
    source = _AnswerSource(path, prompts, overrides, say)
    weights = source.find_models(steps)
    items = make_items(source.replies(weights), source.config)
    if not items:
        raise DataError(
            f"The models of {path} have no prompt in common, because they format prompts differently. Check that the "
            "base model's chat template has not changed since training."
        )
    held_out = _held_out(items, source.reader)
    notes = _trained_notes(len(items), len(held_out), is_kept=include_trained)
    items = items if include_trained else held_out
    notes += describe_fork_baseline(source.reader.start_step, source.baseline)
    if not any(item.answers for item in items):
        notes.append("No completion contains an answer. Check voting.extractor and the limit on completion tokens.")
    if (cut_off := sum(source.baseline in item.truncated for item in items)) >= MANY_CUT_OFF * len(items):
        longer = 4 * source.config.evaluation_completion_tokens
        notes.append(
            f"The length limit cut off {baseline_name(source.baseline)} on {cut_off:,} of the {len(items):,} prompts. "
            f"To let it finish, repeat this command with evaluation.max_completion_tokens={longer}."
        )
    return Review(path, source.config, items, count, weights, notes, num_trained=len(items) - len(held_out))


def _held_out(items: list[Item], reader: RunReader) -> list[Item]:
    """Return the items on which neither the run nor an ancestor has trained."""
    trained = inherited_questions(reader.path)
    texts = {item.prompt.text for item in items}
    for part in reader.groups(["prompt_text", "question_hash"]):
        trained.update(texts.intersection(part["prompt_text"].to_pylist()))
        trained.update(filter(None, part["question_hash"].to_pylist()))
    untrained = (item for item in items if not lists_question(trained, item.question_hash or ""))
    return [item for item in untrained if item.prompt.text not in trained]


def _trained_notes(num_prompts: int, num_held_out: int, *, is_kept: bool) -> list[str]:
    """Say what happens to the prompts that were trained on. Raise DataError if no prompt is left."""
    if num_held_out == num_prompts:
        return []
    fact = f"The run trained on {num_prompts - num_held_out:,} of the {num_prompts:,} prompts."
    if is_kept:
        return [f"{fact} The result therefore may not hold for new prompts."]
    if not num_held_out:
        raise DataError(
            f"{fact} Give held-out prompts with --prompts FILE. To review the training prompts themselves, as in "
            "test-time training, add --include-trained."
        )
    return [f"{fact} They are left out. To keep them, add --include-trained."]


class _AnswerSource:
    """Finds or generates the greedy answers of a run's models on the held-out prompts."""

    def __init__(self, path: Path, prompts: str | None, overrides: Sequence[str], say: Callable[[str], None]) -> None:
        self._path, self._say, self.reader = path, say, RunReader(path)
        stored = self.reader.config
        data = [f"evaluation.data=[{source_like(stored, prompts, is_evaluated=True)}]", ONE_VIEW] if prompts else []
        self._overrides = [*data, *overrides]
        self.config = stored_config(path, self._overrides)
        if prompts:
            self.config = with_evaluated_splits(self.config, FOR_SCORING)
        if not self.config.evaluation.data:
            raise ConfigError(f"Run {path} has no evaluation set. Give a file of held-out prompts with --prompts FILE.")
        for need in trust.missing(trust.needs(stored, path)):
            if Path(need.subject).is_relative_to(path / FOLDER):
                raise ConfigError(
                    f"A review of this run {need.text}. Remove the link, or approve it with `quorum trust "
                    f"{shell_quote(path)}`."
                )
        # A resume may have changed the length limit, which would favor the models that were evaluated after it.
        outdated, files = attempts_with_other_sampling(path), self.reader.greedy_files()
        self._stored = {step: file for step, file in files.items() if file.incarnation not in outdated}
        self._has_other_answers = False
        if self._stored and not self._are_stored_answers_usable(is_named=bool(prompts)):
            self._stored, self._has_other_answers = {}, True
        origin = origin_step(path)
        # A fork without evaluations may have pruned its starting point.
        self.baseline = origin if origin in {*self._stored, *checkpoint_steps(path)} else BASE
        """The step of the model with which the others are compared."""

    def _are_stored_answers_usable(self, *, is_named: bool) -> bool:
        """Return whether the run's evaluations used the prompts and settings of this review.

        A prompt's ID is often its row number. If the file has been edited, the stored answers would therefore be judged
        against the ground truth of other prompts. `is_named` says whether the user named the file with `--prompts`.
        """
        sources, stored = self.config.evaluation.data, self.reader.config
        if _answer_settings(self.config) != _answer_settings(stored):
            return False
        last = read_replies(self._stored[max(self._stored)].path)
        asked = {prompt.prompt_id: prompt.text for prompt in last.answers}
        # Other rules may have left out a passage or the choices, so only the row's own question is looked for.
        is_loose = follows_other_rules(self._path)
        is_asked = has_words_of if is_loose else operator.contains
        questions = None
        if is_named or [one.path for one in sources] != [one.path for one in stored.evaluation.data]:
            questions = read_questions(sources, is_whole=not is_loose)
            if questions.keys() != asked.keys():
                return False
        else:
            with suppress(DataError):  # A person can judge the stored answers without the prompt file.
                if not {source_format(one) for one in sources} & {"hub", "reasoning_gym"}:
                    questions = read_questions(sources, is_whole=not is_loose)
        if questions is None:
            return True
        return all(key in questions and is_asked(text, questions[key]) for key, text in asked.items())

    def _default_steps(self, available: set[int]) -> set[int]:
        """Return the newest step and those with stored answers, or all steps if the run stored no usable answers."""
        if not self._stored:
            return available
        return {step for step in available if step in self._stored or step == max(available)}

    def find_models(self, steps: Sequence[int]) -> dict[int, Path | None]:
        """Map each training step to review to its model directory or checkpoint, or to None if neither exists.

        A step without weights can be reviewed if the run stored its greedy answers. Empty `steps` selects the
        `_default_steps`.
        """
        found: dict[int, Path | None] = dict.fromkeys(self._stored)
        kept, last = checkpoint_steps(self._path), self.reader.steps_done
        # Only the requested checkpoints are read, so that a damaged one does not block the others.
        found |= {one: checkpoint_of_step(self._path, one)[0] if one in (steps or kept) else None for one in kept}
        # After a resume that has not finished, model/ still holds the weights of an earlier step.
        if self.reader.info.get("state") == "done" and (self._path / "model").is_dir():
            found[self.reader.judged_step] = self._path / "model"
        found = {step: weights for step, weights in found.items() if step > self.baseline}
        wanted = sorted(set(steps) or self._default_steps({*kept, last, self.reader.judged_step} & set(found)))
        if not found and self._has_other_answers:
            raise DataError(
                f"Run {self._path} has no checkpoint or final model that could answer the prompts in "
                f"{self.config.evaluation.data[0].path}. Its stored answers are for other prompts or settings. Restore "
                "the run's weights, or review it with its unchanged evaluation set and no overrides."
            )
        if not found or not wanted:
            raise DataError(
                f"Run {self._path} has no checkpoint or final model to review. If it is still training, wait for its "
                "first checkpoint (see checkpoint.every_steps)."
            )
        if missing := [step for step in wanted if step not in found]:
            raise DataError(
                f"Run {self._path} has neither weights nor greedy answers for step {missing[0]}. Choose from these "
                f"steps: {', '.join(map(str, sorted(found)))}. {baseline_name(self.baseline).capitalize()} is always "
                "included."
            )
        return {step: found[step] for step in wanted}

    def replies(self, weights: Mapping[int, Path | None]) -> dict[int, Replies]:
        """Return the greedy answers of the baseline and of the models in `weights`, by training step."""
        is_kept = self.baseline != BASE and self.baseline in checkpoint_steps(self._path)
        models = {self.baseline: checkpoint_of_step(self._path, self.baseline)[0] if is_kept else None, **weights}
        stored = {step: read_replies(self._stored[step].path) for step in models if step in self._stored}
        made = {step: self._generated(step, models[step]) for step in models if step not in stored}
        for step, replies in stored.items():
            # The prompts may be rendered differently now, for example after a change of the chat template.
            is_outdated = bool(made) and replies.answers.keys() != next(iter(made.values())).answers.keys()
            if is_outdated and (step == BASE or models[step] is not None):
                made[step] = self._generated(step, models[step])
        return stored | made

    @cached_property
    def _prompts_hash(self) -> str:
        for source in self.config.evaluation.data:
            trust.check_name(source.path)
        contents = [content_fingerprint(source)[1] for source in self.config.evaluation.data]
        return hash_id(_answer_settings(self.config), contents)

    def _generated(self, step: int, weights: Path | None) -> Replies:
        """Return one model's greedy answers from the cache, generating them first if needed.

        `weights` is a model directory or a checkpoint, or None for the base model.
        """
        name = f"step-{step:06}-{hash_id(self._prompts_hash, self._weights_version(step))}.parquet"
        cached = self._path / FOLDER / "answers" / name
        if not cached.is_file():
            config = stored_config(self._path, self._overrides, registries())
            config = changed(config, {"evaluation.data": self.config.evaluation.data})
            self._say(f"Generating the greedy answers of the {f'model at step {step}' if step else 'base model'}.")
            with storage_errors(cached):
                cached.parent.mkdir(parents=True, exist_ok=True)
                scratch = tempfile.TemporaryDirectory(prefix=".generating-", dir=cached.parent.parent)
            with Heartbeat(self._say), scratch as folder:
                made = self._generate(config, step, weights, Path(folder))
                with replacing(cached) as beside:
                    shutil.copyfile(made, beside)
        return read_replies(cached)

    def _weights_version(self, step: int) -> str:
        """Return a text that changes when a restart or rollback replaces the weights of `step`."""
        if step not in checkpoint_steps(self._path):
            return f"attempt {self.reader.info.get('incarnation')}" if step else "base"
        checkpoint, _ = checkpoint_of_step(self._path, step)
        return (checkpoint / (MANIFEST if (checkpoint / MANIFEST).is_file() else STATE_FILE)).read_text("utf-8")

    def _generate(self, config: RunConfig, step: int, weights: Path | None, folder: Path) -> Path:
        """Run one model greedily on the held-out prompts inside `folder`, and return the file of its completions."""
        from quorum.orchestration.cluster.stored_address import with_reachable_cluster
        from quorum.orchestration.driver.evaluation import Evaluator
        from quorum.orchestration.driver.export_model import export, training_sample

        from .evaluate_model import open_session

        if weights is not None and weights.name != "model":
            weights = folder / "model"
            export(str(self._path), weights, step=step, overrides=self._overrides)
        settings = {
            "run.dir": str(folder / "run"),
            "model.path": str(weights or config.model.path),
            "rollout.max_completion_tokens": config.evaluation_completion_tokens,
            "evaluation.temperature": 0.0,
        }
        sample = training_sample(config)
        sources = with_training_format(config.evaluation.data, config.data, sample.shared_format if sample else None)
        config = changed(with_reachable_cluster(config, self._overrides), settings | {"evaluation.data": sources})
        with open_session(config, live=False) as session:
            session.display.phase("generate", "greedy answers")
            Evaluator(config, session.rollout, session.log, session.prompts, branch=0).run(0, version=0)
        return closed_files(folder / "run", Role.EVAL)[0].path


def _answer_settings(config: RunConfig) -> dict[str, Any]:
    """Return the settings that determine the prompts, the greedy completions and the answers extracted from them."""
    sources = [one.model_dump(mode="json", exclude=_GROUND_TRUTH_FIELDS) for one in config.evaluation.data]
    for source in sources:  # A file keeps its prompt IDs when it moves to another directory.
        source["path"] = Path(source["path"]).name
    calls = config.rollout.tool_calls.model_dump(mode="json", exclude={"max_concurrent"})
    return {
        "evaluation": list(map(review_key_fields, sources)),
        "model": config.model.model_dump(mode="json"),
        "data": config.data.model_dump(mode="json", exclude={"train"}),
        "limits": [config.evaluation_completion_tokens, config.rollout.stop],
        "voting": config.voting.model_dump(mode="json", include={"extractor", "equivalence", "truncated"}),
        **({"tools": [list(map(tool_name, config.rollout.tools)), calls]} if config.rollout.tools else {}),
    }


def export_labels(opened: Review, path: str | Path) -> int:
    """Write the answers that a review judged correct as a label table for `voting.labels: table`. Return the row count.

    After a run has trained on these labels, their prompts are no longer held out and cannot be used to review that run.

    Raises:
        ConfigError: the file exists.
        DataError: no answer has been judged correct.
    """
    from .label_model import write_labels

    if Path(path).exists():
        raise ConfigError(f"{path} already exists. Choose another name for the label table.")
    rows = []
    for item in opened.items:
        correct = [same[0].text for index, same in enumerate(item.answers) if opened.judgements.is_correct(item, index)]
        names = {"prompt_id": item.prompt.prompt_id, "data_source": item.prompt.data_source}
        names |= {"question_hash": item.question_hash or ""}
        rows += [names | {"prompt_text": item.prompt.text, "label": label, "agreement": 1.0} for label in correct[:1]]
    if not rows:
        raise DataError("There are no labels to export, because no answer has been judged correct. Judge some first.")
    write_labels(Path(path), rows, {"made_of": "review", "quorum": __version__})
    return len(rows)
