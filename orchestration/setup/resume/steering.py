"""Turns the changes of a resume into a new stretch of the run, or refuses those under which it cannot continue."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from quorum.configs.identity import STEERABLE, identity_differences, is_under
from quorum.configs.load import follows_other_rules
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.configs.setting_names import names_in
from quorum.errors import ConfigError
from quorum.utils.terminal import shell_quote

from ...planning.memory import keeps_average
from ...records.checkpoint import checkpoint_steps, latest_name
from ...records.code_record import edited_readers
from ...records.guard_record import GuardRecord
from ...records.run_config import stored_config
from ...records.run_dir import read_info
from ...records.split_record import held_out_parts
from ...records.stretches import Stretch, config_of_attempt, steered_settings
from ..choosers.draft import COMPLETION
from ..choosers.token_limits import EVALUATION_LIMIT
from ..labels import needs_pairs
from .model_versions import renamed_models
from .stretch_text import stretches_in_force
from .user_changes import UserChanges


def last_settings(path: Path, last: RunConfig) -> RunConfig:
    """Return the settings of the run's latest attempt. A resume that was killed as it began may have stored `last`."""
    return config_of_attempt(path, last, read_info(path).incarnation)


def refuse_fixed_changes(
    path: Path, old: RunConfig, new: RunConfig, overrides: Sequence[str], exempt: tuple[str, ...] = ()
) -> None:
    """Raise ConfigError if the run in `path` cannot continue from `old` under `new`, apart from `exempt`."""
    different = set(identity_differences(old, new)) - renamed_models(path, old, new)
    fixed = sorted(name for name in different if not is_under(name, exempt) and not _can_carry_on(name, old, new))
    if fixed and all(is_under(name, ("data.train",)) for name in fixed) and (latest := latest_name(path)):
        words = ["quorum", "train", "--resume", str(path / "checkpoints" / latest), f"run.dir={path}-new", *overrides]
        raise ConfigError(
            f"Cannot resume with different values for {', '.join(fixed)}, because the position in the data would not "
            f"carry on. A fork keeps the optimizer and takes other prompts:\n  {' '.join(map(shell_quote, words))}"
        )
    if fixed:
        commands = "\n".join(f"  {command}" for command in _commands_for_new_run(path, old, fixed, overrides))
        raise ConfigError(
            f"Cannot resume with different values for {', '.join(fixed)}, because the optimizer or the position in the "
            f"data would not carry on. Keep those settings with `{read_info(path).resume_command(path)}`, or start a "
            f"new run with them:\n{commands}"
        )
    if any(is_under(name, ("voting.labels",)) for name in different) and GuardRecord(path).is_vote_switched:
        raise ConfigError(
            f"The guard has switched this run's labels, so voting.labels={new.voting.labels.name} would have no "
            "effect. Set guard.safe_labels instead."
        )
    _refuse_another_split(old, new)


def _refuse_another_split(old: RunConfig, new: RunConfig) -> None:
    """Raise ConfigError if an evaluation would divide a training file in another way than the run has."""
    for before, after in zip(old.data.train, new.data.train, strict=False):
        kept = held_out_parts(new, after) if held_out_parts(old, before) else range(len(new.evaluation.data))
        for index, source in enumerate(new.evaluation.data):
            if (source.path, source.split, source.part) == (after.path, after.split, "held_out") and index not in kept:
                raise ConfigError(
                    f"evaluation.data.{index} would hold out other prompts of {source.path} than the run has, "
                    "including prompts that it trains on. Keep that source's settings, or evaluate another file."
                )


def _can_carry_on(name: str, old: RunConfig, new: RunConfig) -> bool:
    if not is_under(name, STEERABLE):
        return False
    if name.startswith("rollout."):  # Another run has generated the groups of `train_only`.
        return new.run.mode != "train_only"
    if name == "learner.kl.coefficient" and new.learner.kl.target is not None and old.learner.kl.coefficient:
        return False  # The checkpoint has the adapted value.
    if name.startswith(("voting.labels.", "learner.kl.")):  # They decide the order of the prompts and the saved models.
        return (needs_pairs(old), keeps_average(old)) == (needs_pairs(new), keeps_average(new))
    return True


def _commands_for_new_run(path: Path, old: RunConfig, fixed: Collection[str], overrides: Sequence[str]) -> list[str]:
    """Return the commands that start a new run with `overrides`, from the run's weights unless they name a model."""
    commands, words = [], [f"run.dir={path}-new"]
    if old.run.copy_to:
        words.append(f"run.copy_to={old.run.copy_to.rstrip('/')}-new")
    has_weights = old.run.mode != "rollout_only" and bool(checkpoint_steps(path))
    if has_weights and "model.path" not in fixed:
        model = f"{path}-model"
        commands.append(f"quorum export {shell_quote(path)} {shell_quote(model)}")
        words += [f"model.path={model}", f"run.seed={old.run.seed + 1}"]  # The old seed would repeat the same prompts.
    if old.model.revision and (has_weights or "model.path" in fixed):
        words.append("model.revision=null")
    words += [word for word in overrides if not word.startswith(("run.dir=", "run.copy_to="))]
    return [*commands, " ".join(map(shell_quote, ["quorum", "train", str(path / "config.yaml"), *words]))]


def with_own_evaluation_limit(changes: UserChanges, old: RunConfig, new: RunConfig) -> RunConfig:
    """Return `new` with the evaluations' earlier completion limit, which would otherwise follow that of training."""
    limit = old.evaluation_completion_tokens
    is_asked = EVALUATION_LIMIT in {*changes.released, *names_in(changes.words)}
    is_following = new.evaluation.max_completion_tokens is None and not is_asked
    may_differ = new.evaluation_completion_tokens != limit or COMPLETION in changes.released
    if is_following and may_differ and checkpoint_steps(changes.path):
        return changed(new, {EVALUATION_LIMIT: limit})
    return new


def new_stretch(path: Path, new: RunConfig, prompts_hash: str, *, has_other_data: bool = False) -> Stretch | None:
    """Return the stretch that a resume with the settings `new` begins, or None if it only continues the last one."""
    info = read_info(path)
    old = last_settings(path, stored_config(path))
    stretch = Stretch(
        incarnation=info.incarnation + 1,
        step=max(checkpoint_steps(path), default=0),
        changes=steered_settings(old, new),
        code=edited_readers(path, new, info.incarnation),
        earlier_rules=info.readers if follows_other_rules(path) else None,
        has_other_prompts=has_other_data or prompts_hash != info.prompts_hash,
        has_other_data=has_other_data,
    )
    # The steps after an earlier checkpoint were trained with other settings than they will be now.
    goes_back = any(stretch.step < earlier.step for earlier in stretches_in_force(path))
    return stretch if stretch.has_changes or goes_back else None
