"""A group follows its state diagram, and only one module changes it."""

import ast
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.orchestration.driver.groups.group_state import Group, Groups, GroupState
from quorum.types import EndState, GroupKey, Role
from tests.support.group_records import generate
from tests.support.rollouts import make_request

ROOT = Path(__file__).resolve().parents[5]
DRIVER = ROOT / "orchestration/driver"
KEY = GroupKey(0, Role.TRAIN, 0)


def writes_to_groups(source: str) -> list[str]:
    """Return each expression that changes another object's attribute with the name of a field of `Group`."""
    names = {field.name for field in fields(Group)}
    return [
        ast.unparse(node)
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute)
        and (node.attr == "_enter" or (node.attr in names and not isinstance(node.ctx, ast.Load)))
        and ast.unparse(node.value) != "self"
    ]


def test_only_one_module_changes_a_group():
    assert len(writes_to_groups("a.state, b[0].ref = x; a.age += 1; a._enter(x); self.state = a.state")) == 4
    paths = [
        path
        for folder in (DRIVER, ROOT / "orchestration/records", ROOT / "quorum/offline")
        for path in folder.rglob("*.py")
    ]
    assert [path.name for path in paths if writes_to_groups(path.read_text())] == ["group_state.py"]


def test_only_the_driver_imports_the_group():
    folders = ("orchestration", "quorum", "scripts")
    users = [path for name in folders for path in (ROOT / name).rglob("*.py") if "group_state" in path.read_text()]
    assert users and [path for path in users if not path.resolve().is_relative_to(DRIVER)] == []


def test_loop_does_not_mention_adaptive_sampling():
    assert "adaptive" not in (DRIVER / "loop.py").read_text().lower()


def test_group_cannot_skip_or_repeat_a_state():
    table = Groups()
    with pytest.raises(AssertionError, match="from ADMITTED to TAKEN"):
        table.add(KEY).take(0)
    generate(table, KEY)
    with pytest.raises(AssertionError, match="from READY to READY"):
        table.finish(KEY)


def test_recovered_wave_is_due_earlier_and_is_forgotten_if_the_second_wave_fails():
    table = Groups()
    group = table.add(KEY, admitted_at=7)
    group.submit(make_request(version=5), 7)
    group.restore(SimpleNamespace(versions=(3, 4)), "first wave", None)
    assert group.admitted_at == 5 and group.is_pending and not group.is_generated
    group.resubmit()
    table.finish(KEY, EndState.QUARANTINED)
    group.take(5)
    assert (group.state, group.receipt, group.is_generated) == (GroupState.ENDED, None, False)
