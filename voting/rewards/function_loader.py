"""Completes the settings of the user's functions before a run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from quorum.configs import trust
from quorum.configs.functions import load_function
from quorum.configs.reward_sections import RewardFunction, absolute_address
from quorum.configs.schema import RunConfig
from quorum.configs.sections import changed
from quorum.errors import ConfigError
from quorum.utils.ray_job import is_in_upload

from .reward_signatures import unfilled_parameters


def with_absolute_function_paths(config: RunConfig) -> RunConfig:
    """Make the paths of the functions' files absolute, so that workers and resumed runs find them from any directory.

    The user's approval carries over to the new names. Paths stay relative in a job with an uploaded working directory,
    because Ray unpacks that directory to a different place on each node.
    """
    tools = config.rollout.tools
    addresses = [*(one.function for one in config.voting.functions.values()), *tools]
    relative = [one for one in addresses if one != absolute_address(one)]
    if not relative or is_in_upload(Path.cwd()):
        return config
    for one in relative:
        trust.check_name(one)
    absolute = _with_changed_functions(config, RewardFunction.with_absolute_path)
    if tools:
        absolute = changed(absolute, {"rollout.tools": tuple(map(absolute_address, tools))})
    names = set(map(absolute_address, relative))
    trust.agree([need for need in trust.needs(absolute) if need.subject in names])
    return absolute


def with_answer_parameters(config: RunConfig) -> RunConfig:
    """Set `needs_label` for each function that requires a parameter with the name of the data's answer column.

    TRL passes the ground truth under the name of its column. Voting workers do not know the data's settings.
    """
    answers = {source.columns.answer for source in config.data.train} - {None}

    def name_parameter(one: RewardFunction) -> RewardFunction:
        if answers and one.needs_label in (None, True):
            with suppress(ConfigError):  # The checks before a run report this error together with all others.
                unfilled = unfilled_parameters(load_function(one.function, "voting"), one, config.voting.columns)
                if names := [name for name, is_required in unfilled.items() if is_required and name in answers]:
                    return changed(one, {"needs_label": names[0]})
        return one

    return _with_changed_functions(config, name_parameter)


def _with_changed_functions(config: RunConfig, change: Callable[[RewardFunction], RewardFunction]) -> RunConfig:
    voting = config.voting
    rewards = tuple(term if term.is_built_in else change(term) for term in voting.rewards)
    verifier = voting.verifier and change(voting.verifier)
    is_same = (rewards, verifier) == (voting.rewards, voting.verifier)
    return config if is_same else changed(config, {"voting.rewards": rewards, "voting.verifier": verifier})
