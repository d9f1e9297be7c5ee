"""Moves the driver's record of a group through its states, as the rollout manager would."""

from typing import Any

from quorum.orchestration.driver.groups.group_state import Group, Groups
from quorum.types import GroupKey


def generate(table: Groups, key: GroupKey, request: Any = None, receipt: Any = None, ref: Any = "tokens") -> Group:
    """Take a group to the state READY and return it."""
    group = table.add(key)
    group.submit(request, 0)
    group.receive(request, receipt, ref)
    group.store(ref)
    table.finish(key)
    return group
