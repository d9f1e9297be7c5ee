"""Tests for slicing packed rows under sequence parallelism, and for which models support it."""

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

from quorum.errors import DataError  # noqa: E402
from quorum.learner.model import attention  # noqa: E402
from quorum.learner.model.attention import Groups, Slice, enable_sequence_parallel  # noqa: E402
from quorum.learner.model.policy import Policy  # noqa: E402


def place(monkeypatch, size, rank):
    monkeypatch.setattr(attention, "_groups", Groups(size, rank, None, None))


def test_row_is_split_evenly_with_padding_as_an_extra_sequence(monkeypatch):
    """Sequences of 4 and 3 tokens on two ranks give slices of 4 tokens and one padding token.

    Row positions 2, 3 and 6 become positions 2 and 3 of the first slice and position 2 of the second.
    """
    row, positions, targets = torch.arange(10, 17).unsqueeze(0), torch.tensor([2, 3, 6]), torch.tensor([7, 8, 9])
    found = []
    for rank in range(2):
        place(monkeypatch, 2, rank)
        ids, lengths, *tokens = Slice(row, (4, 3), positions, targets).inputs
        found.append((ids.tolist(), lengths, *(values.tolist() for values in tokens)))
    assert found == [
        ([[10, 11, 12, 13]], (4, 3, 1), [2, 3], [7, 8]),
        ([[14, 15, 16, 0]], (4, 3, 1), [2], [9]),
    ]


def policy_model(**settings):
    defaults = {"vocab_size": 32, "hidden_size": 24, "intermediate_size": 24, "num_hidden_layers": 1}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2}
    return transformers.Qwen2ForCausalLM(transformers.Qwen2Config(**{**defaults, **heads, **settings}))


@pytest.mark.parametrize(("size", "key_heads"), [(2, 2), (2, 1), (4, 2), (4, 1)])
def test_key_heads_are_divided_or_repeated(monkeypatch, size, key_heads):
    model = policy_model(num_key_value_heads=key_heads)
    Policy(model, temperature=1.0)
    place(monkeypatch, size, 0)
    enable_sequence_parallel(model)
    assert model.config._attn_implementation == attention.ULYSSES


def test_a_size_that_does_not_divide_the_heads_is_refused(monkeypatch):
    model = policy_model()
    Policy(model, temperature=1.0)
    place(monkeypatch, 3, 0)
    with pytest.raises(DataError, match="3 does not fit the model's 4 attention heads"):
        enable_sequence_parallel(model)


def test_model_without_packed_attention_is_rejected(monkeypatch):
    model = policy_model()
    model.set_attn_implementation("eager")
    place(monkeypatch, 2, 0)
    with pytest.raises(DataError, match="Qwen2ForCausalLM does not support packed attention"):
        enable_sequence_parallel(model)
