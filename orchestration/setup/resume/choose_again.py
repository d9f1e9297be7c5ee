"""Chooses a stored run's automatic settings again after the user has changed others.

The choosers run twice on today's machine: with the user's earlier values, and with the new ones. A setting changes only
if the two results differ. Another release or other hardware alone therefore changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from operator import attrgetter

from quorum.configs.choices import Choice, latest_choices, with_choices
from quorum.configs.identity import SAMPLING, is_changeable, is_under
from quorum.configs.schema import RunConfig
from quorum.configs.setting_names import all_settings, differing_settings

from ...records.fork_record import is_unstarted_fork
from ..choosers.draft import COMPLETION, PROMPT
from ..choosers.length import DECAY, STEPS
from ..choosers.token_limits import EVALUATION_LIMIT
from .layout import MICRO_BATCH, PLACEMENT
from .user_changes import EVALUATION_DATA, UserChanges, reopened

_STEP = ("rollout.prompts_per_step", "rollout.completions_per_prompt", "learner.updates_per_step")
_EVALUATION_SIZE = ("evaluation.max_prompts", "evaluation.completions_per_prompt")
_MEASURED = frozenset({COMPLETION, EVALUATION_LIMIT, "rollout.max_model_len"})
"""The settings that a pilot chooses."""
_PILOT_INPUTS = ("model", "data", EVALUATION_LIMIT, *SAMPLING)
_OF_EVALUATION = ("evaluation", "guard", "checkpoint.export", "checkpoint.best_metric", "checkpoint.keep_best")
_WHY_DEFAULT = "the default suits the changed settings"


def held_in_new_run(changes: UserChanges) -> frozenset[str]:
    """Return the settings that a new run takes from a stored one as they are."""
    fallbacks = {choice.setting for choice in changes.log.choices if choice.kind == "fallback"}
    return frozenset({"model.revision", "cluster.address", EVALUATION_DATA, *(fallbacks - changes.released)})


def held_in_resume(changes: UserChanges) -> frozenset[str]:
    """Return the settings that Quorum chooses once for a run, whatever a resume changes.

    The size of a step stays, because users count in steps. The size of an evaluation stays, because another one would
    begin a second curve. The placement follows only the GPUs. A fork with other data gets its own token limits and
    its own evaluation. A deleted line makes Quorum choose any setting that a resume may change.
    """
    held = {*PLACEMENT, *_STEP, COMPLETION, EVALUATION_LIMIT}
    if _evaluated_paths(changes.last) == _evaluated_paths(changes.config):
        held.update(_EVALUATION_SIZE)
    if not any(config.run.num_epochs or config.run.max_hours for config in (changes.last, changes.config)):
        held.add(STEPS)
    held.update(row.setting for row in changes.log.latest.values() if row.kind == "fixed")
    held.update(changes.log.on_top.keys() & {MICRO_BATCH})
    held -= changes.released
    held.update(choice.setting for choice in changes.restored)
    held |= {name for name in all_settings() if not is_changeable(name)} | held_in_new_run(changes)
    if changes.has_other_data:
        held -= {PROMPT, *_MEASURED, *_EVALUATION_SIZE}
    return frozenset(held)


def _evaluated_paths(config: RunConfig) -> list[tuple[str, str]]:
    return [(source.path.rpartition("/")[2], source.part) for source in config.evaluation.data]


def as_given(changes: UserChanges, held: Collection[str]) -> RunConfig:
    """Return the changed configuration as a new run would get it, with only the user's and the `held` settings."""
    return reopened(changes.config, all_settings() - changes.own - set(held), _chosen_settings(changes))


def _chosen_settings(changes: UserChanges) -> frozenset[str]:
    return frozenset(choice.setting for choice in changes.log.choices)


def choose_again(
    changes: UserChanges, held: Collection[str], choose: Callable[[RunConfig], list[Choice] | None]
) -> list[Choice]:
    """Return the choices that replace stored values because of the user's changes.

    Args:
        held: the settings that stay as they are.
        choose: returns the choices of a new run with the given configuration, or None if they cannot be made.
    """
    if not changes.settings and not is_unstarted_fork(changes.path):  # A fork may have undone changes.
        return []
    chosen = _chosen_settings(changes)
    given = as_given(changes, held)
    if (new_choices := choose(given)) is None:
        return []
    given_before = reopened(changes.last, all_settings() - changes.last_own - set(held), chosen)
    before = with_choices(given_before, choose(given_before) or ())
    after = with_choices(given, new_choices)
    automatic = all_settings() - changes.own - set(held)
    # A default that today's choosers would have replaced is from an earlier release, and may be the user's wish.
    unexplained = differing_settings(changes.last, before) - chosen
    names = (differing_settings(before, after) - unexplained) & automatic
    names |= changes.released & automatic & {choice.setting for choice in new_choices}
    has_other_pilot = COMPLETION in names or any(is_under(name, _PILOT_INPUTS) for name in changes.settings)
    if has_other_pilot and COMPLETION not in held:
        names |= _MEASURED & automatic & chosen
    if changes.has_other_data:
        stale = differing_settings(changes.config, after) & automatic
        names |= {name for name in stale if is_under(name, _OF_EVALUATION)} | ({COMPLETION} & automatic)
    if after.run.num_epochs is not None:  # The steps also depend on the run's progress, which is no setting.
        names |= {STEPS, DECAY} & automatic
    by_setting = {choice.setting: choice for choice in latest_choices(new_choices)}

    def choice_of(name: str) -> Choice:
        return by_setting.get(name) or Choice(name, attrgetter(name)(after), _WHY_DEFAULT)

    names -= changes.released - by_setting.keys()  # These have their defaults already.
    choices = list(map(choice_of, sorted(names)))
    others = sorted((differing_settings(changes.config, after) & automatic) - names)
    return _with_fixes(changes.config, choices, list(map(choice_of, others)))


def _with_fixes(config: RunConfig, choices: list[Choice], candidates: Collection[Choice]) -> list[Choice]:
    """Add each of the `candidates` that removes a conflict with a stored value."""
    for candidate in candidates:
        problems = with_choices(config, choices).problems(is_final=True)
        if set(with_choices(config, [*choices, candidate]).problems(is_final=True)) < set(problems):
            choices = [*choices, candidate]
    return choices
