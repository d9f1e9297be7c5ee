"""Exports the final policy, or any checkpoint, as a Hugging Face model directory."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from pydantic import TypeAdapter

from quorum.configs.load import given_value
from quorum.configs.schema import RunConfig, VotingSection
from quorum.configs.sections import changed
from quorum.data.exported_format import write_generation_config, write_prompt_format
from quorum.data.model_card import build_card, public_name
from quorum.data.model_files import check_model_dir, load_tokenizer
from quorum.data.prompts.preview import PromptSample, preview_first_prompt
from quorum.data.prompts.shared_format import SharedFormat
from quorum.errors import ConfigError, DataError, QuorumError
from quorum.learner.model.sampler_parity import long_rope_threshold
from quorum.learner.rank_group import LearnerRanks
from quorum.utils.signals import StopSignals
from quorum.utils.storage import fsync_dir, remove_directory, staging_beside, storage_errors

from ..cluster.actors import reserve_learner_only
from ..cluster.resources import resolve_device
from ..cluster.stored_address import with_reachable_cluster
from ..config_loader import registries
from ..guard.selection import Candidates
from ..planning.shape import read_model_config
from ..records.checkpoint import checkpoint_of_step, checkpoint_steps, latest_checkpoint
from ..records.checkpoint_files import being_read
from ..records.evaluation_identity import attempts_with_other_passes
from ..records.export_evidence import had_no_gradient, verification_line
from ..records.fork_record import read_fork
from ..records.guard_record import GuardRecord
from ..records.jsonl import needs_reference
from ..records.model_folder import FOLDER, has_model, install_model
from ..records.model_history import link_model, model_path, model_steps
from ..records.run_config import stored_config
from ..records.run_dir import SAMPLE_FILE, resolve_run
from ..records.run_reader import RunReader
from ..records.selection_record import Selection, read_selection
from ..setup.inputs import load_run_prompts
from ..setup.resume.model_versions import check_base_model
from ..setup.resume.stretch_text import describe_stretch, stretches_in_force
from ..setup.reward_text import describe_run

_LOG = logging.getLogger(__name__)


def select_model(run_path: Path, config: RunConfig, exported: int = 0) -> Selection | None:
    """Return the best of the run's saved models and its base model, or None if the last model is to be exported.

    `exported` is a step that competes even without a checkpoint, because `model/` holds its weights.
    """
    if not config.selects_model:
        return None
    selection = Candidates.of_run(run_path, config).select([exported, *saved_steps(run_path)])
    if selection is None and needs_reference(config.checkpoint.best_metric):
        _LOG.info("No saved model was scored against enough held-out answers, so the last model is exported.")
    elif selection is None:
        _LOG.warning(
            f"No saved model has a value for checkpoint.best_metric={config.checkpoint.best_metric}, so the last "
            "weights are exported. Check them with `quorum eval` before you use them."
        )
    return selection


def saved_steps(run_path: Path) -> list[int]:
    """Return the steps that have a folder in `models/` or a checkpoint, in ascending order."""
    return sorted({*model_steps(run_path), *checkpoint_steps(run_path)})


def exported_step(run_path: Path) -> int:
    """Return the selected step whose weights `model/` holds, or 0 if there is none."""
    selection = read_selection(run_path)
    if selection is None or not has_model(run_path):
        return 0
    # A rollback to an earlier step may have given this step other weights since the export.
    targets = [row.rollback_to for row in GuardRecord(run_path).rows if row.rollback_to is not None]
    return selection.step if all(target >= selection.step for target in targets) else 0


def write_model(
    learner: LearnerRanks | None, run_path: Path, config: RunConfig, step: int, *, is_selected: bool = False
) -> None:
    """Write the policy, which `step` steps have trained, to the run's `model/`, in place of any earlier export.

    The weights come from the step's folder in `models/`. Without one, `learner` must hold them.

    Raises:
        LearnerError, StorageError: the model could not be written.
    """
    final = run_path / FOLDER
    staged = run_path / f".{FOLDER}.tmp"
    with storage_errors(final):
        remove_directory(staged)
        _write_files(learner, staged, final, config, step, is_selected=is_selected)
        install_model(staged, run_path)


def _write_new_directory(
    learner: LearnerRanks | None, final: Path, config: RunConfig, step: int, *, is_selected: bool = False
) -> None:
    """Write the model of `step` to `final`. Raise ConfigError if another program has filled that path meanwhile."""
    with storage_errors(final), staging_beside(final) as staging:
        staged = staging / final.name
        _write_files(learner, staged, final, config, step, is_selected=is_selected)
        try:
            staged.rename(final)  # A rename replaces neither a file nor a directory that has entries.
        except OSError:
            _refuse_existing(final)
            raise
        fsync_dir(final.parent)


def _refuse_existing(final: Path) -> None:
    if final.exists():
        raise ConfigError(f"{final} already exists. Choose a new output directory.")


def _write_files(
    learner: LearnerRanks | None, staged: Path, final: Path, config: RunConfig, step: int, *, is_selected: bool
) -> None:
    """Write the weights, the prompt format and the model card to `staged`, for a model that will be at `final`."""
    if (stored := model_path(config.run_path, step)).is_dir():
        is_in_run = (
            final.resolve() == config.run_path.resolve() / FOLDER
        )  # Elsewhere, an edit must not reach the run's files.
        copy = link_model if is_in_run else shutil.copytree
        copy(stored, staged)
        if stretches_in_force(config.run_path):  # The card gives the latest sampling settings.
            write_generation_config(staged, config, load_tokenizer(config.model.with_path(str(staged))))
    else:
        assert learner is not None, f"Step {step} has no model folder, so it needs a learner."
        learner.export(str(staged))
        write_format(staged, config)
    write_card(staged, final, config, step, is_selected=is_selected)
    with open(staged / "README.md", "a", encoding="utf-8") as card:
        card.write(verification_line(RunReader(config.run_path), step))


def write_format(staged: Path, config: RunConfig) -> None:
    """Give the model in `staged` the run's chat template and generation settings."""
    write_prompt_format(staged, config, config.voting.extractor.name, sample=training_sample(config))


def write_card(staged: Path, final: Path, config: RunConfig, step: int, *, is_selected: bool = False) -> None:
    """Write the card of the model after `step` steps to `staged`. Its examples name the folder `final`."""
    run = RunReader(config.run_path)
    is_trained = step > 0 and not had_no_gradient(run, step)
    method = describe_run(run.path, config, name_of=public_name) if is_trained else None
    with open(staged / "README.md", "w", encoding="utf-8") as card:
        card.write(build_card(config, final.name, method, training_sample(config), _max_context(config)))
        card.write(describe_rewards(config.voting) if is_trained else "")
        if (fork := read_fork(config.run_path)) is not None:
            card.write(f"\n## Parent run\n\n{fork.describe(Path(fork.parent).name)}\n")
        if changes := [f"- {describe_stretch(stretch)}\n" for stretch in stretches_in_force(config.run_path)]:
            card.write(f"\n## Changes during the run\n\n{''.join(changes)}")
        weights = f"the weights of step {step}" if step else "the untrained base model"
        rank = ", the best candidate of the run" if is_selected else ""
        card.write(f"\n## Selection\n\nThis directory holds {weights}{rank}.\n")
        if is_selected and 0 < step <= run.start_step:
            card.write("The parent run has trained these weights, and the fork has not improved on them.\n")


def training_sample(config: RunConfig) -> PromptSample | None:
    """Return the run's first prompt with the format of all. A run that has not stored it gets it from its data."""
    try:
        stored = TypeAdapter(PromptSample).validate_json((config.run_path / SAMPLE_FILE).read_bytes())
    except (OSError, ValueError):
        stored = None
    if stored is not None and stored.shared_format is not None:
        return stored
    try:
        tokenizer = load_tokenizer(config.model)
        prompts = load_run_prompts(config, config.data.train, tokenizer)
    except QuorumError as error:
        _LOG.warning(f"The exported chat template cannot add a system turn or prefill from the training data. {error}")
        return stored and replace(stored, shared_format=SharedFormat(is_complete=False))
    return preview_first_prompt(prompts, config.data.train, config.model, tokenizer, config.rollout.stop)


def _max_context(config: RunConfig) -> int | None:
    """Return the longest context in tokens that keeps LongRoPE's short factors, if the run has trained with these."""
    threshold = long_rope_threshold(read_model_config(config.model))
    return threshold if threshold is not None and config.max_model_len <= threshold else None


def describe_rewards(section: VotingSection) -> str:
    """Return the part of the model card that lists the reward terms and the verifier, or "" if there are none."""
    lines = []
    if terms := [f"| `{term.key}` | {term.weight:g} |" for term in section.rewards if term.weight]:
        lines += ["The reward was the weighted sum of these terms:", "", "| Term | Weight |", "|---|---|", *terms, ""]
    if section.verifier is not None:
        lines += [f"The function `{section.verifier.function.rpartition(':')[2]}` weighted the votes.", ""]
    return "\n".join(["", "## Rewards", "", *lines]) if lines else ""


def export(run: str, out: str | Path, *, step: int | None = None, overrides: Sequence[str] = ()) -> int:
    """Export one of a run's models as a Hugging Face directory. A step without a model folder starts the learner.

    Args:
        run: the run's directory or name.
        out: the directory to create.
        step: the model's step. None selects the latest checkpoint, or the best model if `checkpoint.export=best`.
        overrides: settings in the form `section.field=value` that do not affect results, such as where the ranks run.

    Returns:
        The step of the exported model.

    Raises:
        ConfigError, DataError: `out` already exists, the checkpoint is missing or damaged, or the run's base model
            is missing or has changed.
        ResourceError: the ranks cannot be scheduled.
        LearnerError, StorageError: the checkpoint could not be loaded or the model could not be written.
    """
    path = resolve_run(run)
    final = Path(out).absolute()
    config = changed(stored_config(path, overrides, registries()), {"run.dir": str(path)})
    _refuse_existing(final)
    selection = select_model(path, config) if step is None and saved_steps(path) else None
    if step is None and config.selects_model and _has_lost_its_curve(path, config):
        raise DataError(
            f"A resume of {path} changed its evaluation and ended before it had evaluated a model, so none can be "
            "selected. Resume the run again, or name a checkpoint with --step."
        )
    if step is None and selection is None and checkpoint_steps(path):
        step = checkpoint_steps(path)[-1]
    if selection is not None:
        _warn_of_newer_checkpoint(path, selection)
        step = selection.step
    if step in model_steps(path):
        with storage_errors(final):
            final.parent.mkdir(parents=True, exist_ok=True)
        _write_new_directory(None, final, config, step, is_selected=selection is not None)
        return step
    return _export_checkpoint(config, final, step, overrides, is_selected=selection is not None)


def _export_checkpoint(
    config: RunConfig, final: Path, step: int | None, overrides: Sequence[str], *, is_selected: bool
) -> int:
    """Start a learner and export the checkpoint of `step`. None is the latest one, and a selected 0 the base model."""
    path, is_base = config.run_path, is_selected and step == 0
    found = latest_checkpoint(path) if step is None or is_base else checkpoint_of_step(path, step)
    if found is None:
        raise DataError(f"Run {path} has no checkpoint yet. Wait for the first one (see checkpoint.every_steps).")
    checkpoint, state = found
    with being_read(checkpoint):
        _check_base(config, path, is_exported=is_base)
        with storage_errors(final):
            final.parent.mkdir(parents=True, exist_ok=True)
        config = _fitted_to_machine(config, overrides)
        reservation = reserve_learner_only(config, "export", trains=False)
        with StopSignals(), reservation as open_learner, open_learner() as learner:
            if not is_base:
                learner.load(str(checkpoint))
            step = 0 if is_base else state.step
            _write_new_directory(learner, final, config, step, is_selected=is_selected)
    return step


def _has_lost_its_curve(run_path: Path, config: RunConfig) -> bool:
    return bool(attempts_with_other_passes(run_path)) and not Candidates.of_run(run_path, config).evaluations


def _check_base(config: RunConfig, run_path: Path, *, is_exported: bool) -> None:
    try:
        check_model_dir(config.model)
        if is_exported:
            check_base_model(config, run_path)
    except DataError as error:
        raise DataError(f"Cannot export a checkpoint without the base model of run {run_path}. {error}") from error


def _warn_of_newer_checkpoint(run_path: Path, selection: Selection) -> None:
    newest = max(checkpoint_steps(run_path), default=0)
    if newest > selection.step:
        best = f"the model of step {selection.step}" if selection.step else "the untrained base model"
        reason = "was not selected" if newest in selection.candidates else "has not been evaluated"
        _LOG.warning(
            f"Exporting {best}, which is the run's best evaluated model. The newer checkpoint of step {newest} "
            f"{reason}. To export that one, add --step {newest}."
        )


def _fitted_to_machine(stored: RunConfig, overrides: Sequence[str]) -> RunConfig:
    """Choose where the export runs. Without the run's cluster and enough local GPUs, one rank runs on the CPU."""
    config = with_reachable_cluster(stored, overrides)
    if config.cluster.address != "local" or given_value(None, overrides, "cluster.device") == "cuda":
        return config
    device = config.cluster.device
    num_gpus = 0 if device == "cpu" else resolve_device(changed(config, {"cluster.device": "auto"}))[1]
    is_local_cpu_run = not num_gpus and stored.cluster.address == "local" and device != "cuda"
    if is_local_cpu_run or num_gpus >= config.learner.num_ranks:
        return config
    values: dict[str, object] = {"cluster.device": "cpu", "learner.offload": "none"}
    if not given_value(None, overrides, "learner.num_ranks"):
        values |= {"learner.num_ranks": 1, "learner.sequence_parallel_size": 1}
    config = changed(config, values)
    _LOG.warning(f"The export runs on this machine's CPU, with learner.num_ranks={config.learner.num_ranks}.")
    return config
