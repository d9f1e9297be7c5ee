"""Tests what a run does if its activations are unknown or too large, while its weights and optimizer state fit."""

import json

import pytest

from quorum.errors import ResourceError
from quorum.orchestration.planning.fit_suggestions import MAY_NOT_FIT
from quorum.orchestration.setup.checked_run import check_run
from tests.support.defaults import DEFAULTS
from tests.support.machines import gpus_of, inputs_for, use_machine

SMALL = "Qwen/Qwen2.5-Math-1.5B"
BLOOM = {"model_type": "bloom", "hidden_size": 2048, "n_head": 32, "n_layer": 4, "vocab_size": 32000}
"""A model whose attention scores alone exceed a GPU at 32,768 tokens."""


def words_for(folder, monkeypatch, sizes=None, mib=81559):
    use_machine(monkeypatch, gpus_of("NVIDIA H100", mib, 1))
    words = inputs_for(folder, SMALL)
    if sizes:
        (folder / SMALL.replace("/", "-") / "config.json").write_text(json.dumps(sizes))
    return words


def test_activations_that_never_fit_get_a_warning_and_the_most_frugal_settings(tmp_path, monkeypatch):
    run = check_run(DEFAULTS, [*words_for(tmp_path, monkeypatch, BLOOM), "rollout.max_completion_tokens=32768"])
    learner = run.config.learner
    assert (learner.gradient_checkpointing, learner.zero_stage, learner.lora.rank) == (True, 3, 0)
    assert any(note.startswith(MAY_NOT_FIT) for note in run.checked.notes)


@pytest.mark.slow
def test_optimizer_state_that_does_not_fit_is_refused(tmp_path, monkeypatch):
    with pytest.raises(ResourceError, match="does not fit on GPUs"):
        check_run("replication", words_for(tmp_path, monkeypatch, mib=16000))


@pytest.mark.parametrize(("given", "expected"), [([], "full"), (["learner.gradient_checkpointing=false"], False)])
def test_untraceable_model_is_named_and_recomputes_every_layer(tmp_path, monkeypatch, given, expected):
    def branch_on_weights(self, hidden, *_):
        return hidden * int(hidden.argmax())

    monkeypatch.setattr("transformers.models.bloom.modeling_bloom.BloomMLP.forward", branch_on_weights)
    monkeypatch.setattr("quorum.learner.model.layer_memory._KNOWN_MODELS", {})
    monkeypatch.setattr("quorum.orchestration.planning.shape._KNOWN_SHAPES", {})
    run = check_run(DEFAULTS, [*words_for(tmp_path, monkeypatch, BLOOM), *given])
    assert run.config.learner.gradient_checkpointing == expected
    [note] = [note for note in run.checked.notes if "cannot be traced" in note]
    assert "reads an integer that depends on the weights" in note
