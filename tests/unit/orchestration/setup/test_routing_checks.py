"""Tests of what the dry run, the plan and the alarms say about routing replay."""

import pytest

pytest.importorskip("torch")
pytest.importorskip("transformers")

from quorum.configs.load import load_config
from quorum.data.model_files import check_model_dir
from quorum.errors import ConfigError
from quorum.orchestration.monitoring.alarms import RunAlarms
from quorum.orchestration.planning.disk import check_disk_space, disk_lines
from quorum.orchestration.planning.routes import route_bytes
from quorum.orchestration.planning.shape import read_shape
from quorum.orchestration.setup.checks.routing_checks import check_routing
from tests.support.learner.mixtures import save_mixture
from tests.support.resolving import preflight

ON, HALF = "learner.replay_routing=true", "rollout.dtype=bfloat16"
OPTION = "rollout.engine.options"


@pytest.fixture(scope="module")
def config_of(tmp_path_factory):
    root = tmp_path_factory.mktemp("models")

    def config_of(family, *overrides):
        if not (root / family).exists():
            save_mixture(family, root / family)
        return load_config("demo", [f"model.path={root / family}", f"run.dir={root / 'run'}", *overrides])

    return config_of


@pytest.mark.parametrize("family", ["qwen3_moe", "qwen3_5_moe", "mixtral", "gpt_oss", "deepseek_v3", "llama4_text"])
def test_replay_is_accepted_and_suggested_only_in_16_bits(config_of, family):
    assert check_routing(config_of(family, ON, HALF), {"cuda"}) == check_routing(config_of(family), {"cuda"}) == []
    [note] = check_routing(config_of(family, HALF), {"cuda"})
    assert ON in note


@pytest.mark.parametrize(
    ("family", "overrides", "reason"),
    [
        ("qwen3", [], "is not a mixture of experts"),
        ("qwen3_5_moe", [], "On a CPU, such a model has no prefix cache"),
        ("deepseek_v3", [], "On a CPU, such a model has no prefix cache"),
        ("phimoe", [], "cannot impose experts on the routers"),
        ("mixtral", ["run.mode=train_only", "data.groups=other"], "stored groups, which have no routes"),
        ("mixtral", ["rollout.engine=fake"], "returns no routes"),
        ("mixtral", [f"{OPTION}.enable_prefix_caching=false"], "enable_prefix_caching=False"),
        ("mixtral", [f"{OPTION}.pipeline_parallel_size=2"], "pipeline_parallel_size=2"),
        ("mixtral", [f"{OPTION}.speculative_config.method=ngram"], "speculative_config"),
    ],
)
def test_replay_that_cannot_work_is_refused_and_not_suggested(config_of, family, overrides, reason):
    with pytest.raises(ConfigError, match=reason):
        check_routing(config_of(family, ON, *overrides), {"cpu"})
    assert check_routing(config_of(family, HALF, *overrides), {"cpu"}) == []


def test_the_checks_before_a_run_include_replay(config_of):
    with pytest.raises(ConfigError, match="is not a mixture of experts"):
        preflight(config_of("qwen3", ON), new_run=True)


def test_the_plan_counts_the_routes_until_the_next_checkpoint(config_of):
    sizes = ["rollout.prompts_per_step=1000", "rollout.completions_per_prompt=10", "run.num_steps=20"]
    config = config_of("glm4_moe", ON, *sizes, "checkpoint.every_steps=4")
    shape = read_shape(config.model)
    per_step = 1000 * (24 + 10 * 24) * 2  # Only one layer has experts, and it chooses two.
    assert route_bytes(config, shape) == (per_step, 5 * per_step)
    assert route_bytes(config_of("glm4_moe", ON, *sizes), shape).on_disk == 20 * per_step
    assert route_bytes(config_of("glm4_moe", *sizes), shape) == (0, 0)
    [*_, line] = disk_lines(config, check_model_dir(config.model))
    assert line == "routes of up to 0.5 MB per step, 2.6 MB between checkpoints"


def test_a_disk_without_room_for_the_routes_gets_a_warning(config_of):
    sizes = ["data.max_prompt_tokens=1000000000000", "rollout.prompts_per_step=1000"]
    with_replay, without = config_of("mixtral", ON, *sizes), config_of("mixtral", *sizes)
    [note] = check_disk_space(with_replay, check_model_dir(with_replay.model))
    assert "Lower checkpoint.every_steps" in note
    assert check_disk_space(without, check_model_dir(without.model)) == []


def test_the_kl_ceiling_suggests_replay_once_for_a_16_bit_mixture(config_of):
    ceiling = "learner.max_update_kl=0.01"
    config, high = config_of("mixtral", HALF, ceiling), {"learn/update_kl": 0.02, "learn/expert_imbalance": 2.0}
    alarms = RunAlarms(config)
    assert alarms.check(high | {"learn/update_kl": 0.005}) == alarms.check({"learn/update_kl": 0.02}) == []
    [message] = alarms.check(high)
    assert "lowers its rate" in message and ON in message
    assert alarms.check(high) == RunAlarms(config, alarms.raised).check(high) == []
    for overrides in ([ceiling], [HALF], [HALF, ceiling, ON]):
        assert RunAlarms(config_of("mixtral", *overrides)).check(high) == []
