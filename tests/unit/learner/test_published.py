"""The tensors that samplers receive, compared with those that transformers saves."""

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("transformers")
pytest.importorskip("vllm")

from safetensors.torch import load_file  # noqa: E402

from quorum.configs.learner_sections import LoraSection  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.learner.model.lora import add_adapters  # noqa: E402
from quorum.learner.sync.export import adapter_matrices, plan_merges, published_parts  # noqa: E402
from quorum.learner.sync.transfer import PolicyWeights  # noqa: E402
from quorum.sync.wire import checksum, raw_bytes  # noqa: E402
from tests.support.families import FAMILIES, make_family  # noqa: E402

JOINED = "hrm_text"
"""A model family whose checkpoints fuse weights that the model holds separately."""


class WholeEngine:
    """A fake ZeRO engine for an unpartitioned model. It records each parameter that is gathered."""

    world_size, device = 1, torch.device("cpu")

    def __init__(self):
        self.gathers = []

    def gathered(self, sources):
        import contextlib

        self.gathers += map(id, sources)
        return contextlib.nullcontext()


def publish(model, max_bytes):
    """Return the sent tensors by name, and the engine that gathered them."""
    engine = WholeEngine()
    weights = PolicyWeights(model, engine, "bfloat16", max_bytes)
    sent = dict(weights)
    assert [(one.name, one.dtype, one.shape) for one in weights.metadata] == [
        (name, tensor.dtype, tuple(tensor.shape)) for name, tensor in sent.items()
    ]
    return sent, engine


@pytest.mark.parametrize("max_bytes", [10_000, 1 << 20])
@pytest.mark.parametrize("family", [*FAMILIES, JOINED])
def test_samplers_get_the_tensors_of_the_saved_model(tmp_path, family, max_bytes):
    model = make_family(family)
    for parameter in model.parameters():  # Like the learner, also cast the routers that transformers keeps in float32.
        parameter.data = parameter.data.bfloat16()
    model.save_pretrained(tmp_path)
    saved = load_file(tmp_path / "model.safetensors")
    sent, engine = publish(model, max_bytes)
    assert sent.keys() == saved.keys()
    assert all(sent[name].dtype == saved[name].dtype and torch.equal(sent[name], saved[name]) for name in saved)
    if max_bytes > 1 << 19:  # A layer's experts fit in one bucket, so each is gathered once.
        assert len(engine.gathers) == len(set(engine.gathers))


def test_a_routers_bias_keeps_its_precision():
    model = make_family("glm4_moe")
    router = model.model.layers[1].mlp.gate
    router.e_score_correction_bias = router.e_score_correction_bias.float() + 2**-12
    name = "model.layers.1.mlp.gate.e_score_correction_bias"
    assert torch.equal(publish(model, 1 << 20)[0][name], router.e_score_correction_bias)


def test_mixture_sends_only_adapters_and_reads_experts_from_disk():
    model = make_family("mixtral")
    names = {meta.name for part in published_parts(model, "bfloat16") for meta in part.tensors}
    add_adapters(model, LoraSection(rank=2, target_modules=("q_proj", "v_proj")))
    parts = published_parts(model, "bfloat16")
    merges = plan_merges(parts)
    assert {merge.weight.name for merge in merges} == names
    assert sum(merge.scale is not None for merge in merges) == 4
    assert {meta.name.rpartition(".")[0] for part in adapter_matrices(parts) for meta in part.tensors} == {
        merge.weight.name for merge in merges if merge.scale is not None
    }


def test_adapter_of_a_reshaped_weight_cannot_be_sent_separately():
    model = make_family(JOINED)
    add_adapters(model, LoraSection(rank=2, target_modules=("q_proj",)))
    with pytest.raises(DataError, match="Set sync.lora=merged"):
        plan_merges(published_parts(model, "bfloat16"))


def test_model_that_cannot_be_converted_part_by_part_is_rejected(monkeypatch):
    def save(model, state):
        return {"all": None} if len(state) > 1 else {f"{name}.alone": tensor for name, tensor in state.items()}

    monkeypatch.setattr("quorum.learner.sync.export._as_saved", save)
    with pytest.raises(DataError, match="LlamaForCausalLM one part at a time.* from several parts: all, lm_head"):
        published_parts(make_family("llama"), "bfloat16")


class DeviceReads(torch.overrides.TorchFunctionMode):
    """Counts the calls that bring a tensor's values into Python. On a GPU, each of them waits for the device."""

    count = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        self.count += function.__name__ in ("item", "tolist", "numpy", "cpu", "__int__", "__float__", "__bool__")
        return function(*args, **(kwargs or {}))


def test_sender_and_receiver_read_their_checksums_once_per_bucket():
    from quorum.rollout.transfer.receiver import Receiver

    weights = PolicyWeights(make_family("qwen3_moe", num_experts=16), WholeEngine(), "bfloat16", 250_000)
    weights.checksums = {}
    with DeviceReads() as sender_reads:
        sent = dict(weights)
    receiver, buckets = Receiver(), weights.manifest(0, 0).buckets
    receiver.expect(verify=True, merges=())
    with DeviceReads() as receiver_reads:
        for bucket in buckets:
            receiver._take(lambda tensors: None, [(meta.name, sent[meta.name]) for meta in bucket])
    assert len(sent) > 100
    assert sender_reads.count == receiver_reads.count == len(buckets) == 2
    assert weights.checksums == receiver.checksums == {name: checksum(raw_bytes(one)) for name, one in sent.items()}
