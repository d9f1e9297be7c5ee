"""Ties a run to the models that it started with: the base model, a KL reference, a critic and a teacher."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from quorum.configs.choices import Choice
from quorum.configs.schema import ModelSection, RunConfig, is_commit
from quorum.data.model_version import ModelVersion, read_version, snapshot_of
from quorum.errors import DataError
from quorum.learner.batching import needs_reference

from ...records.input_record import BASE_MODEL, read_inputs

REVISION = "model.revision"


def named_models(config: RunConfig) -> dict[str, ModelSection]:
    """Return the models that a run loads, by the setting that names each."""
    kl = config.learner.kl
    teacher = config.voting.labels.options.get("model")
    paths = {
        "learner.kl.reference": kl.reference if needs_reference(kl) and kl.reference not in ("base", "average") else "",
        "learner.critic.model": config.learner.critic.model,
        "voting.labels.options.model": teacher if isinstance(teacher, str) and teacher != config.model.path else "",
    }
    others = {setting: config.model.with_path(path) for setting, path in paths.items() if path}
    return {BASE_MODEL: config.model, **others}


def model_versions(config: RunConfig, resumed: Path | None) -> tuple[dict[str, ModelVersion], list[str]]:
    """Return the versions to record for a run's models, and notes for the user.

    Raises:
        DataError: a model is not the one with which the run in `resumed` started.
    """
    recorded = read_inputs(resumed).models if resumed else {}
    versions, notes = {}, []
    for setting, model in named_models(config).items():
        before, now = recorded.get(setting), read_version(model)
        is_same = None if before is None else _compare(setting, before, now)
        if before is not None and is_same is None and (before.commit or before.fingerprint):
            notes.append(f"Quorum cannot check that {setting}={now.path} holds the weights that the run started with.")
        if resumed and before is None and setting == BASE_MODEL and commit_choices(config, now):
            notes.append(
                f"The run did not record the commit of {now.path}, and will keep to {now.commit}. If it started from "
                f"another commit, resume with {REVISION}=COMMIT."
            )
        versions[setting] = now if before is None else _completed(before, now)
    return versions, notes


def _completed(before: ModelVersion, now: ModelVersion) -> ModelVersion:
    """Add the facts that were unknown at the start, such as the fingerprint of weights that had to be downloaded."""
    return replace(before, commit=before.commit or now.commit, fingerprint=before.fingerprint or now.fingerprint)


def commit_choices(config: RunConfig, base: ModelVersion) -> list[Choice]:
    """Choose the commit of a base model from the Hub, so that every worker and every resume loads the same files."""
    if not base.commit or Path(config.model.path).is_dir() or is_commit(config.model.revision):
        return []
    return [Choice(REVISION, base.commit, "a later commit on the Hub must not change the run")]


def check_base_model(config: RunConfig, run_path: Path) -> None:
    """Raise DataError if `config.model` is not the base model with which the run in `run_path` started."""
    if (before := read_inputs(run_path).models.get(BASE_MODEL)) is not None:
        _compare(BASE_MODEL, before, read_version(config.model))


def _compare(setting: str, before: ModelVersion, now: ModelVersion) -> bool | None:
    """Return True for the same weights, or None if that is unknown. Raise DataError for other weights."""
    is_same = _with_cached_fingerprint(before).is_same_as(now)
    if is_same is not False:
        return is_same
    fix = f"Restore the original weights, set {setting} to a copy of them, or start a new run."
    if before.commit:
        fix = f"Set {setting} to a folder with the commit {before.commit} of {before.path}, or start a new run."
    raise DataError(f"The weights of {setting}={now.path} differ from those that the run started with. {fix}")


def _with_cached_fingerprint(version: ModelVersion) -> ModelVersion:
    if version.fingerprint or not version.commit:
        return version
    return _completed(version, read_version(ModelSection(path=version.path, revision=version.commit)))


def renamed_models(path: Path, old: RunConfig, new: RunConfig) -> set[str]:
    """Return the settings that a resume changes only to name the same model in another way, such as by a copy."""
    recorded, earlier = read_inputs(path).models, named_models(old)
    settings = set()
    for setting, model in named_models(new).items():
        if setting not in earlier or model == earlier[setting]:
            continue
        if setting in recorded:
            is_same = _with_cached_fingerprint(recorded[setting]).is_same_as(read_version(model))
        else:
            is_same = _names_a_commit_of(earlier[setting], model)
        if is_same:
            settings |= {setting, REVISION} if setting == BASE_MODEL else {setting}
    return settings


def _names_a_commit_of(old: ModelSection, new: ModelSection) -> bool:
    """Return whether `new` is a commit of a Hub model whose commit `old` leaves open."""
    name, commit = snapshot_of(Path(new.path)) if Path(new.path).is_dir() else (new.path, new.revision)
    return name == old.path and is_commit(commit) and not is_commit(old.revision)
