"""LoRA in a single process: which parameters train, and which weights are sent to samplers."""

import contextlib
import copy
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")

from quorum.configs.learner_sections import LoraSection  # noqa: E402
from quorum.errors import DataError  # noqa: E402
from quorum.learner.model.lora import add_adapters, collect_adapter, published_weights, write_adapter  # noqa: E402
from quorum.learner.sync.export import collect_state  # noqa: E402
from quorum.learner.sync.transfer import PolicyWeights  # noqa: E402
from tests.support.families import FAMILIES, make_family  # noqa: E402

TOKENS = torch.tensor([[3, 7, 11, 2, 9]])
UNSHARDED = SimpleNamespace(device=torch.device("cpu"), gathered=lambda sources: contextlib.nullcontext())


def qwen2():
    torch.manual_seed(0)
    config = transformers.Qwen2Config(
        vocab_size=32,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        tie_word_embeddings=True,
    )
    return transformers.Qwen2ForCausalLM(config)


def gpt2():
    """Return a tiny GPT-2, whose layers store their weights transposed."""
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=32, n_embd=16, n_layer=1, n_head=2, n_positions=16)
    return transformers.GPT2LMHeadModel(config).eval()


def adapted(model, **section):
    """Return a copy of the model with adapters whose matrices B are not zero."""
    made = copy.deepcopy(model)
    add_adapters(made, LoraSection(rank=4, alpha=8, **section))
    with torch.no_grad():
        for name, parameter in made.named_parameters():
            if "lora_B" in name:
                parameter.normal_(0, 0.1)
    return made


def test_new_adapters_change_no_output_and_are_the_only_trained_parameters():
    model = qwen2()
    made = copy.deepcopy(model)
    add_adapters(made, LoraSection(rank=4))
    assert torch.equal(made(TOKENS).logits, model(TOKENS).logits)
    trained = [name for name, parameter in made.named_parameters() if parameter.requires_grad]
    assert len(trained) == 2 * 2 * 7 and all("lora_" in name for name in trained)


@pytest.mark.parametrize("make", [qwen2, gpt2])
def test_published_weights_have_the_base_models_names_and_give_the_adapted_models_logits(make):
    model = make()
    made = adapted(model)
    weights = published_weights(made)
    expected = [(name, tuple(parameter.shape)) for name, parameter in model.named_parameters()]
    assert [(weight.name, weight.shape) for weight in weights] == expected
    before = {name: parameter.clone() for name, parameter in made.named_parameters()}
    merged = copy.deepcopy(model)
    merged.load_state_dict({weight.name: weight.read() for weight in weights}, strict=False)
    assert not torch.allclose(merged(TOKENS).logits, model(TOKENS).logits, atol=1e-3)
    assert torch.allclose(merged(TOKENS).logits, made(TOKENS).logits, atol=1e-5)
    assert all(torch.equal(before[name], parameter) for name, parameter in made.named_parameters())


def test_the_sum_is_formed_in_float32_from_bfloat16_parts():
    """The base is 1 and the adapter adds 2^-10. A bfloat16 sum would round back to 1."""
    made = adapted(qwen2().to(torch.bfloat16), target_modules=("q_proj",))
    weight = next(weight for weight in published_weights(made) if len(weight.sources) == 3)
    base, a, b = weight.sources
    with torch.no_grad():
        base.fill_(1.0), a.fill_(2**-6), b.fill_(2**-7)
    merged = weight.read()  # 4 ranks * 2^-13 * alpha 8 / rank 4
    assert merged.dtype == torch.float32 and torch.equal(merged, torch.full_like(merged, 1 + 2**-10))


@pytest.mark.parametrize(("target", "said"), [("no_such_layer", "no_such_layer"), ("embed_tokens", "only linear")])
def test_invalid_target_modules_are_named_in_the_error(target, said):
    with pytest.raises(DataError, match=said):
        add_adapters(qwen2(), LoraSection(rank=4, target_modules=(target,)))


def trained_parameters(model):
    return {name: one for name, one in model.named_parameters() if one.requires_grad}


@pytest.mark.parametrize("make", [qwen2, gpt2, lambda: make_family("gemma3_text")])
@pytest.mark.parametrize("targets", [(), "all-linear", ["all-linear"]])
def test_default_and_all_linear_give_the_adapters_of_pefts_all_linear(make, targets):
    """The names, order and initial values must be peft's, because stored runs were trained with them."""
    from peft import LoraConfig, inject_adapter_in_model

    expected = make()
    inject_adapter_in_model(LoraConfig(r=4, target_modules="all-linear"), expected)
    model = make()
    add_adapters(model, LoraSection(rank=4, target_modules=targets))
    ours, theirs = trained_parameters(model), trained_parameters(expected)
    assert list(ours) == list(theirs) and all(torch.equal(ours[name], theirs[name]) for name in ours)


@pytest.mark.parametrize(
    ("family", "is_tied", "targets"),
    [
        *((family, False, ()) for family in (*FAMILIES, "phi3")),
        ("llama", False, ("q_proj", "lm_head")),
        ("llama", True, ("q_proj", "lm_head")),
        ("llama", True, ("layers.1.self_attn.q_proj", "mlp.up_proj")),
    ],
)
def test_merged_export_and_exported_adapter_both_equal_the_trained_model(tmp_path, family, is_tied, targets):
    from peft import PeftModel

    base = make_family(family, tie_word_embeddings=is_tied).float()
    made = adapted(base, target_modules=targets)
    expected = made(TOKENS).logits
    assert not torch.allclose(base(TOKENS).logits, expected, atol=1e-3)
    state = collect_state(made, UNSHARDED, "float32", keep=True)
    made.save_pretrained(tmp_path, state_dict=state, save_original_format=False)
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    assert torch.allclose(merged(TOKENS).logits, expected, atol=1e-4)
    write_adapter(made, collect_adapter(made, UNSHARDED, "float32", keep=True), "base", tmp_path / "adapter")
    assert torch.allclose(PeftModel.from_pretrained(base, tmp_path / "adapter")(TOKENS).logits, expected, atol=1e-4)


ATTENTION = {"q_proj", "k_proj", "v_proj", "o_proj"}
SHARED_EXPERT = {"gate_proj", "up_proj", "down_proj"}
FOUR_EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32, "num_hidden_layers": 4}


@pytest.mark.parametrize(
    ("family", "targets", "expected"),
    [
        ("glm4_moe", (), ATTENTION),
        ("afmoe", (), ATTENTION),
        ("qwen2_moe", (), ATTENTION | SHARED_EXPERT | {"shared_expert_gate"}),
        ("qwen2_moe", ("up_proj", "down_proj"), {"up_proj", "down_proj"}),
    ],
)
def test_models_with_experts_get_the_adapters_that_stored_checkpoints_hold(tmp_path, family, targets, expected):
    from peft import PeftModel

    base = make_family(family, **({} if family in FAMILIES else FOUR_EXPERTS)).float()
    made = adapted(base, target_modules=targets)
    assert {name.split(".")[-4] for name in trained_parameters(made)} == expected
    write_adapter(made, collect_adapter(made, UNSHARDED, "float32", keep=True), "base", tmp_path / "adapter")
    loaded = PeftModel.from_pretrained(base, tmp_path / "adapter")
    assert torch.allclose(loaded(TOKENS).logits, made(TOKENS).logits, atol=1e-4)


def test_adapter_on_a_tied_output_layer_is_refused_for_samplers():
    model = qwen2()
    made = adapted(model, target_modules=("q_proj", "lm_head"))
    with pytest.raises(DataError, match="cannot receive the LoRA adapter of lm_head.weight"):
        PolicyWeights(made, UNSHARDED, "float32", 1 << 20)


@pytest.mark.parametrize(
    "options",
    [
        {"target_modules": ["q_proj"], "use_dora": True},
        {"target_modules": ["q_proj"], "lora_bias": True},
        {"target_modules": ["embed_tokens"]},
    ],
)
def test_trainable_parameter_that_no_weight_contains_is_refused(options):
    from peft import LoraConfig, inject_adapter_in_model

    model = inject_adapter_in_model(LoraConfig(r=4, **options), qwen2())
    with pytest.raises(DataError, match="cannot be merged into the model's weights"):
        published_weights(model)


@pytest.mark.parametrize("ignored", ["v_prj", "all-linear"])
def test_learner_skips_the_unmatched_targets_of_a_stored_run(ignored):
    made = adapted(qwen2(), target_modules=("q_proj", ignored))
    assert list(trained_parameters(made)) == list(trained_parameters(adapted(qwen2(), target_modules=("q_proj",))))
