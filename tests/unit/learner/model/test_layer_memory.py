"""Tests of the activation memory that is traced on fake tensors. `quorum plan --check` compares it with real ranks."""

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")


from quorum.bench.memory import FAMILIES  # noqa: E402
from quorum.learner import devices  # noqa: E402
from quorum.learner.memory import storage_of  # noqa: E402
from quorum.learner.model import layer_memory  # noqa: E402
from quorum.learner.model.layer_memory import LayerMemory, count_kept_layers, layer_memory_of  # noqa: E402
from quorum.learner.model.norms import use_fast_norms  # noqa: E402
from quorum.learner.model.packed import run_body  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402
from tests.support.kinds import others  # noqa: E402

BLOOM = {"model_type": "bloom", "hidden_size": 64, "n_head": 4, "n_layer": 2, "vocab_size": 100}
"""A family that always computes the whole matrix of attention scores."""


def config_of(sizes):
    return transformers.AutoConfig.for_model(**sizes)


def really_saved_bytes(sizes, precision, length):
    """Return the bytes that autograd saves in a forward pass on real tensors, without the weights."""
    model = transformers.AutoModelForCausalLM.from_config(config_of(sizes), dtype=getattr(torch, precision))
    Policy(model, temperature=1.0)
    use_fast_norms(model)
    weights, saved = set(map(storage_of, model.parameters())), {}

    def keep(tensor):
        saved[storage_of(tensor)] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        run_body(model, torch.zeros(1, length, dtype=torch.long), (length,))
    return sum(tensor.untyped_storage().nbytes() for key, tensor in saved.items() if key not in weights)


@pytest.mark.parametrize(
    ("family", "precision"),
    [("Qwen3-MoE", "float32"), *others(*((family, "bfloat16") for family in FAMILIES), ("Qwen3.5", "float32"))],
)
def test_traced_layers_save_what_real_ones_save(family, precision):
    traced = LayerMemory(config_of(FAMILIES[family])).per_token(precision, "cpu", 255)
    really = really_saved_bytes(FAMILIES[family], precision, 255) / 255
    # The trace counts the masks of a CPU's attention tiles in every layer, and autograd does not save them.
    assert 0.97 * really < sum(traced.saved) + traced.outside < 1.12 * really
    assert traced.peak > max(traced.saved)


def test_attention_scores_are_extrapolated_as_a_quadratic_term():
    layers = LayerMemory(config_of(BLOOM))
    shorter, longer = (layers.per_token("float32", "cuda", length).saved[0] for length in (20_000, 40_000))
    assert longer - shorter == pytest.approx(20_000 * 4 * 4, rel=0.01), "one float32 probability per head and key"


@pytest.mark.parametrize("family", ["Qwen3", *others("DeepSeek-V3")])
def test_packed_attention_on_a_gpu_needs_the_same_bytes_per_token_at_any_length(family):
    layers, cpu = LayerMemory(config_of(FAMILIES[family])), devices.DEVICES["cpu"]
    short, long = (layers.per_token("bfloat16", "cuda", length) for length in (1000, 32_000))
    assert long.peak == pytest.approx(short.peak, rel=0.02)
    assert devices.DEVICES["cpu"] == cpu and not devices.disabled_kernels


@pytest.mark.slow
def test_each_kind_of_layer_has_its_own_size():
    layers = LayerMemory(config_of(FAMILIES["Qwen3.5"]))
    *recurrent, attention = layers.per_token("bfloat16", "cuda", 1000).saved
    assert len(set(recurrent)) == 1 and recurrent[0] > attention
    assert layers.extra_bytes("bfloat16", "cuda", 1000) == pytest.approx([recurrent[0] - attention] * 3 + [0], rel=0.02)


def test_long_traces_are_skipped_if_they_would_be_slow(monkeypatch):
    monkeypatch.setattr(layer_memory, "MAX_ALLOCATIONS", 10)
    layers = LayerMemory(config_of(BLOOM))
    assert layers.per_token("float32", "cuda", 40_000).saved[0] > 40_000 * 4 * 4
    assert layers._trace.cache_info().currsize == 2


def test_a_trace_leaves_the_random_state_and_the_configuration_unchanged():
    config, state = config_of(BLOOM), torch.get_rng_state()
    before = config.to_dict()
    assert LayerMemory(config).per_token("autocast", "cuda", 100) is not None
    assert torch.equal(state, torch.get_rng_state()) and config.to_dict() == before


def test_equal_configurations_share_their_traces():
    assert layer_memory_of(config_of(BLOOM)) is layer_memory_of(config_of(BLOOM))
    assert layer_memory_of(config_of(BLOOM)) is not layer_memory_of(config_of(BLOOM | {"n_head": 2}))


@pytest.mark.parametrize(("spare", "num_kept"), [(-1, 1), (1, 1), (2, 2), (6, 2), (7, 3), (float("inf"), 4)])
def test_layers_are_kept_from_the_last_one_backwards(spare, num_kept):
    assert count_kept_layers([1, 5, 2, 9], spare) == num_kept
