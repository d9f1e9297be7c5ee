"""Tests which setting changes a resume rejects, allows, or allows with a warning."""

import os
import subprocess
import sys

import pytest

from quorum.configs.identity import bit_differences, config_identity_hash, identity_differences, result_hash
from quorum.configs.load import load_config
from quorum.configs.schema import RunConfig

TREE = {"run": {"dir": "runs/x"}, "model": {"path": "/models/base"}, "data": {"train": [{"path": "/data/a.jsonl"}]}}


def config(**changes):
    """Build a configuration from TREE with changes by dotted name, writing dots as double underscores."""
    tree: dict = {name: dict(section) for name, section in TREE.items()}
    for dotted, value in changes.items():
        *sections, field = dotted.split("__")
        node = tree
        for section in sections:
            node = node.setdefault(section, {})
        node[field] = value
    return RunConfig.model_validate(tree)


HISTORY = [
    {"run__seed": 1},
    {"model__path": "/models/other"},
    {"model__revision": "abc"},
    {"data__train": [{"path": "/data/b.jsonl"}]},
    {"data__shuffle": False},
    {"rollout__completions_per_prompt": 8},
    {"rollout__prompts_per_step": 8},
    {"rollout__temperature": 0.5},
    {"rollout__dtype": "float32"},
    {"voting__rule": "other"},
    {"voting__truncated": "vote"},
    {"learner__algorithm": "other"},
    {"learner__learning_rate": 1e-3},
    {"learner__kl": {"coefficient": 0.1}},
]
OPERATION = [
    {"run__dir": "elsewhere"},
    {"run__num_steps": 7},
    {"model__path": "/moved/to/base"},
    {"data__train": [{"path": "other/place/a.jsonl"}]},
    {"rollout__num_samplers": 4},
    {"voting__service__num_replicas": 3},
    {"learner__num_ranks": 2},
    {"learner__zero_stage": 3},
    {"learner__non_finite": "skip"},
    {"checkpoint__every_steps": 1},
    {"cluster__device": "cpu"},
    {"deadlines__start_seconds": 1},
    {"report__tensorboard": False},
    {"evaluation__every_steps": 5},
]


@pytest.mark.parametrize("change", HISTORY + OPERATION)
def test_only_settings_that_affect_training_change_the_identity(change):
    old, new = config(), config(**change)
    found, name = identity_differences(old, new), next(iter(change)).replace("__", ".")
    assert bool(found) is (change in HISTORY) is (config_identity_hash(old) != config_identity_hash(new))
    assert all(difference.startswith(name) for difference in found)


def test_changing_ranks_or_zero_stage_is_allowed_but_not_bitwise_reproducible():
    new = config(learner__num_ranks=2, learner__zero_stage=3, rollout__num_samplers=3)
    assert bit_differences(config(), new) == ["learner.num_ranks", "learner.zero_stage"]


@pytest.mark.slow
def test_the_identity_hash_is_the_same_in_every_process():
    code = (
        "from quorum.configs.identity import config_identity_hash; from quorum.configs.load import load_config; "
        "print(config_identity_hash(load_config('demo')))"
    )
    seeds = [os.environ | {"PYTHONHASHSEED": seed} for seed in ("0", "1")]
    found = [subprocess.run([sys.executable, "-c", code], env=env, capture_output=True, text=True) for env in seeds]
    assert {one.stdout.strip() for one in found} == {config_identity_hash(load_config("demo"))}, found[0].stderr


def test_hashes_equal_those_of_release_c6674db1():
    """If a new setting makes this fail, add its default to `_UNHASHED` in quorum/migration.py."""
    stored = load_config(
        "replication", ["run.dir=runs/x", "model.path=/models/base", "data.train.0.path=/data/a.jsonl"]
    )
    assert config_identity_hash(stored) == "430848f568053854084173f97280d116"
    assert result_hash(stored) == "d1d265ba28e08c6679bb61fe8312c547"
