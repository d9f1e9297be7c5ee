"""Evaluates a model against ground-truth answers, using the same samplers and voting workers as training.

`open_session` starts the samplers and voting workers without a learner. Both `quorum eval` and `quorum label` use that
function.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from quorum.configs.choices import describe_choices
from quorum.configs.load import ONE_VIEW, load_config, source_like
from quorum.configs.schema import RunConfig
from quorum.configs.secrets import find_secrets
from quorum.configs.sections import changed
from quorum.data.ground_truth.answer_kinds import AnswerKind, answer_kind
from quorum.data.ground_truth.references import load_references
from quorum.data.sources.split_names import TRAIN
from quorum.data.sources.splits import FOR_SCORING, describe_source
from quorum.orchestration.cluster.actors import ActorsRequest, open_run_actors
from quorum.orchestration.cluster.stored_address import with_reachable_cluster
from quorum.orchestration.config_loader import registries
from quorum.orchestration.driver.evaluation import Evaluator
from quorum.orchestration.driver.groups.rollout_manager import RolloutManager
from quorum.orchestration.driver.settings import effective_config
from quorum.orchestration.monitoring.audit.audit import AuditProcess
from quorum.orchestration.monitoring.display import Display
from quorum.orchestration.monitoring.tool_metrics import TOOL_METRICS
from quorum.orchestration.records.group_table import closed_files, row_groups
from quorum.orchestration.records.log_client import WriteAheadLog
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup.checked_run import CheckedRun, check_run
from quorum.orchestration.setup.checks.source_advice import with_full_names
from quorum.orchestration.setup.evaluation_data import check_splits, with_evaluated_splits

from ..errors import DataError, StageError
from ..types import Outcome, Prompt, Role
from ..utils.hub import temporary_offline_mode
from ..utils.progress import track
from ..utils.run_names import unique_name
from ..utils.signals import StopSignals
from . import unfinished
from .majority_check import MajorityCheck, check_majority
from .model_settings import overrides_of_run

_LOG = logging.getLogger(__name__)
DEFAULT_PRESET = "eval"


def config_for(
    model: str, data: str, out: str | Path, preset: str | None, overrides: Sequence[str], *, is_evaluated: bool = False
) -> RunConfig:
    """Build the run configuration for `quorum eval`, `label` or `probe` from a preset, then apply `overrides`.

    `data` becomes both the training and the evaluation data, and `out` becomes the run directory. If the preset already
    lists `data`, that entry's options, such as column names, are reused. If the preset has such an entry under both
    training and evaluation, `is_evaluated=True` reuses the options of the evaluation entry.

    Raises:
        ConfigError: the resulting configuration is invalid.
    """
    source = f"[{source_like(preset, data, is_evaluated=is_evaluated)}]"
    # The values are quoted below, so that a name like 2026 is not parsed as a number.
    places = {"run.dir": str(out), "model.path": str(model)}
    words = [f"{name}={json.dumps(place, ensure_ascii=False)}" for name, place in places.items()]
    words += [f"evaluation.data={source}", f"data.train={source}"]
    if preset == DEFAULT_PRESET:
        words += overrides_of_run(model, data)
    config = load_config(preset, [*words, ONE_VIEW, *overrides], registries=registries())
    config = _with_one_split(config, FOR_SCORING if is_evaluated else (TRAIN,))
    return with_reachable_cluster(config, overrides, preset)


def _with_one_split(config: RunConfig, kinds: Sequence[str]) -> RunConfig:
    """Choose the split of a command's data set. The training entry follows, because it stands for the same rows."""
    trained = config.data.train[0]
    if not config.evaluation.data or config.evaluation.data[0].path != trained.path:
        return with_evaluated_splits(config, kinds)
    if "split" in trained.model_fields_set and "split" not in config.evaluation.data[0].model_fields_set:
        return changed(config, {"evaluation.data.0.split": trained.split})
    config = with_evaluated_splits(config, kinds)
    chosen = config.evaluation.data[0]
    if "split" in chosen.model_fields_set and "split" not in trained.model_fields_set:
        config = changed(config, {"data.train.0.split": chosen.split})
    return changed(config, {"data.train.0.path": chosen.path})


@dataclass(frozen=True, slots=True)
class ModelSession:
    """The running components that `quorum eval` and `quorum label` use to generate completions and vote on them."""

    path: Path
    """The directory that receives the generated completions and the results."""
    prompts: Sequence[Prompt]
    """The prompts loaded from `evaluation.data`."""
    rollout: RolloutManager
    log: WriteAheadLog
    display: Display
    config: RunConfig
    """The configuration for requests. It is the caller's, with the automatic choices."""


@contextmanager
def open_session(config: RunConfig, live: bool | None, *, can_continue: bool = False) -> Iterator[ModelSession]:
    """Validate the configuration, create its directory and start samplers and voting workers. Stop them on exit.

    `live` turns the live display on or off. With None, it is shown if the output is a terminal. With
    `can_continue`, the directory records the request, and the same request can open it again until that record is
    deleted.

    Raises:
        ConfigError, DataError, ResourceError: a check failed before anything started.
        StageError: generation or voting failed.
    """
    with StopSignals() as signals, temporary_offline_mode(), ExitStack() as cleanup:
        run, run_dir = _open_directory(_without_training_secrets(config), can_continue)
        config, checked = run.config, run.checked
        cleanup.enter_context(run_dir.recording_end())
        cleanup.enter_context(signals.translate_errors())
        display = cleanup.enter_context(Display(config, run_dir.path, live=live))
        for line in describe_choices(run.choices):
            _LOG.info(line)
        for note in checked.notes:
            _LOG.warning(note)
        display.phase("start", "samplers and voting workers")
        request = ActorsRequest(effective_config(config, run_dir.path), checked.plan, run_dir.info.namespace)
        actors = cleanup.enter_context(open_run_actors(request, signals))
        log = WriteAheadLog.start(run_dir.path, run_dir.info.incarnation, config.deadlines.save_seconds)
        rollout = RolloutManager(config, actors, log, signals.check)
        assert checked.evaluation is not None
        yield ModelSession(run_dir.path, checked.evaluation.prompts, rollout, log, display, config)


def _open_directory(config: RunConfig, can_continue: bool) -> tuple[CheckedRun, RunDir]:
    """Check the configuration, and create its directory or lock the unfinished one."""
    path = config.run_path
    if can_continue and (path / unfinished.FILE_NAME).is_file():
        config = unfinished.with_stored_settings(config, path)
        # The checks are those of a first start, which needs a vacant directory.
        run = check_run(changed(config, {"run.dir": str(path / "vacant")}), purpose="evaluate")
        run = replace(run, config=changed(run.config, {"run.dir": config.run.dir}))
        unfinished.require_same_request(path, run)
        return run, RunDir.resume(path, run.config)
    run = check_run(config, purpose="evaluate")
    run_dir = RunDir.create(run.config)
    if can_continue:
        unfinished.write_request(run_dir.path, run)
    return run, run_dir


def _without_training_secrets(config: RunConfig) -> RunConfig:
    """Drop the settings that only training uses if they hold a secret, as those of an earlier release's run can."""
    unused = {"voting.rewards": (), "voting.verifier": None, "report.sinks": ()}
    with_secret = tuple(find_secrets(config.model_dump(mode="json")))
    dropped = {name: empty for name, empty in unused.items() if any(one.startswith(name) for one in with_secret)}
    return changed(config, dropped) if dropped else config


# ---- The evaluation

SLOWEST_SCORING = 100.0
"""The slowest expected rate of comparing answers with the ground truth, in answers per second.

The timeout for scoring is `deadlines.vote_seconds` plus the number of answers divided by this rate.
"""


@dataclass(frozen=True, slots=True)
class EvaluationResult:
    """The scores of one evaluated model."""

    path: Path
    """The output directory, which holds the completions as Parquet files and the scores in `audit/eval.jsonl`."""
    seed: int
    scores: dict[float, dict[str, Any]] = field(default_factory=dict)
    """The accuracy metrics for each sampling temperature.

    Each value is a row of `audit/eval.jsonl`, whose fields docs/reference/formats.md describes. If the model has
    tools, the row also holds the `eval/tool_*` metrics.
    """
    checks: dict[float, MajorityCheck] = field(default_factory=dict)
    """Maps each sampling temperature to a comparison of the majority answer with one sample and greedy decoding.

    There is no entry for temperature 0, for a single completion per prompt, or if the answers are free text.
    """
    data: str = ""
    """The words that name the evaluated data, with its split."""


def evaluate(
    model: str,
    data: str,
    *,
    temperatures: Sequence[float] = (),
    num_completions: int | None = None,
    out: str | Path | None = None,
    preset: str = DEFAULT_PRESET,
    overrides: Sequence[str] = (),
    live: bool | None = None,
) -> EvaluationResult:
    """Generate n completions per prompt at each temperature and score them against the ground-truth answers.

    Each prompt also gets one greedy completion for comparison, unless `evaluation.greedy` is `never`.

    Args:
        model: a Hugging Face model directory or Hub name.
        data: a dataset with ground-truth answers, as a JSONL or Parquet file, a `datasets` directory or a Hub name.
        temperatures: the sampling temperatures, by default `evaluation.temperature`. Temperature 0 generates one greedy
            completion per prompt.
        num_completions: the n in avg@n and maj@n, by default `evaluation.completions_per_prompt`.
        out: the directory to create for completions and scores, by default `runs/eval-DATE`.
        preset: the preset or YAML file that supplies the prompt suffix, length limits, voting and sampler settings.
            By default, a run's `model/` gets the prompt format, stop strings and limit of that run.
        overrides: settings to override, each as `section.field=value`.
        live: whether to show the live display. With None, it is shown if the output is a terminal.

    Raises:
        ConfigError, DataError, ResourceError: a check failed before anything started, for example because no row has a
            ground-truth answer.
        StageError: generation, voting or scoring failed.
    """
    out = out or Path("runs") / unique_name("eval")
    config = config_for(model, data, out, preset, overrides, is_evaluated=True)
    if "on_long_prompt" not in config.data.model_fields_set:  # A score must cover all prompts.
        config = changed(config, {"data.on_long_prompt": "error"})
    try:
        check_splits(config, with_training=False)
    except DataError as error:
        raise DataError(with_full_names(str(error), changed(config, {"data.train": ()}))) from error
    section = config.evaluation
    count = num_completions or section.completions_per_prompt
    return measure(config, temperatures or (section.temperature,), count, live)


def measure(
    config: RunConfig,
    temperatures: Sequence[float],
    num_completions: int,
    live: bool | None = None,
    *,
    max_prompts: int | None = None,
) -> EvaluationResult:
    """Evaluate the model of a complete run configuration on its `evaluation.data`, writing the output to `run.dir`.

    If `max_prompts` is given, only the first `max_prompts` prompts that have ground truth are evaluated. The other
    arguments are those of `evaluate`.
    """
    config = with_evaluated_splits(config)
    data = ", ".join(source.path for source in config.evaluation.data)
    references = load_references(config.evaluation.data, config.voting)
    if not len(references):
        raise DataError(
            f"No row of {data} has a ground-truth answer. Set evaluation.data.0.columns.answer to the column that "
            "holds the answers."
        )
    if (limit := config.evaluation.max_completion_tokens) is not None:  # No context is needed for training.
        config = changed(config, {"rollout.max_completion_tokens": limit})
    is_limit_chosen = "max_completion_tokens" not in config.rollout.model_fields_set
    # The audit treats all completions as greedy if the stored temperature is 0.
    greedy = "never" if config.evaluation.greedy == "never" else "always"
    config = changed(config, {"evaluation.temperature": max(temperatures), "evaluation.greedy": greedy})
    has_vote = num_completions > 1 and answer_kind(config.voting) is not AnswerKind.TEXT
    described = ", ".join(map(describe_source, config.evaluation.data))
    result = EvaluationResult(config.run_path.absolute(), config.run.seed, data=described)
    with open_session(config, live) as session, ExitStack() as cleanup:
        audit = AuditProcess.start(session.path)
        cleanup.callback(audit.stop, config.deadlines.stop_seconds)
        prompts = session.prompts
        if max_prompts is not None:
            labeled = [prompt for prompt in prompts if references.accepted(prompt.prompt_id)]
            prompts = (labeled or prompts)[:max_prompts]  # If none is labeled, scoring reports the mismatch.
        for index, temperature in enumerate(
            track(temperatures, "temperatures", lambda one: num_completions if one else 1)
        ):
            asked = {"temperature": temperature, "completions_per_prompt": num_completions}
            at = session.config.model_copy(update={"evaluation": config.evaluation.model_copy(update=asked)})
            session.display.phase("evaluate", f"temperature {temperature:g}")
            evaluator = Evaluator(at, session.rollout, session.log, prompts, branch=0)
            values = evaluator.run(index, version=0, with_greedy=True)
            if is_limit_chosen:
                _refuse_truncated(session, index)
            tool_use = {name: value for name, value in values.items() if name in TOOL_METRICS}
            session.display.phase("score", "comparing the answers with the ground truth")
            seconds = config.deadlines.vote_seconds + len(prompts) * (num_completions + 1) / SLOWEST_SCORING
            result.scores[temperature] = _wait_for_scores(audit, index, seconds, data) | tool_use
            if has_vote and temperature:
                result.checks[temperature] = check_majority(session.path, index, prompts)
    return result


def _refuse_truncated(session: ModelSession, step: int) -> None:
    """Raise StageError if the limit that Quorum chose has cut off most completions, which would count as wrong."""
    tables = row_groups(closed_files(session.path, Role.EVAL)[step].path, ["outcomes"])
    outcomes = [outcome for table in tables for group in table["outcomes"].to_pylist() for outcome in group]
    num_cut_off = outcomes.count(Outcome.TRUNCATED)
    if num_cut_off > len(outcomes) / 2:
        limit = session.config.evaluation_completion_tokens
        raise StageError(
            f"The limit of {limit:,} tokens cuts off {num_cut_off:,} of {len(outcomes):,} completions, so a score "
            "would measure their length. Set evaluation.max_completion_tokens to the limit that you want. If the model "
            "continues after its answer, set rollout.stop."
        )


def _wait_for_scores(audit: AuditProcess, step: int, timeout: float, data: str) -> dict[str, Any]:
    row = audit.wait_for_row(step, Role.EVAL, timeout)
    if row is None:
        why = audit.failure or f"scoring did not finish within {timeout:.0f} s"
        raise StageError(
            f"The evaluation of {data} failed: {why}. The completions are saved. To score them against the ground "
            f"truth, run: {audit.command}"
        )
    if "sources" not in row:
        raise DataError(
            f"No ground-truth answer in {data} matches a prompt. Check that prompts and answers use the same IDs "
            "(columns.id), and that each ground-truth record, class name or SQL query is valid (see audit/audit.log)."
        )
    return row
