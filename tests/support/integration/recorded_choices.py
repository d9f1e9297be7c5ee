"""Compares every preset's choices on a grid of hardware with recorded ones.

After an intended change to the defaults, run `RECORD_CHOICES=1 make test-all ARGS=recorded_choices` and review the
difference.
"""

import difflib
import os

from quorum.configs.load import load_config, preset_names
from quorum.errors import QuorumError
from quorum.orchestration.setup.resolve import resolve
from tests.support.integration.run_helpers import ROOT
from tests.support.machines import gpus_of, inputs_for, use_machine
from tests.support.published_models import MODELS

SMALL = "Qwen/Qwen2.5-Math-1.5B"
MACHINES = {
    "2-cores": {},
    "16-cores": {"cores": 16, "has_bfloat16": True, "host_bytes": 64e9},
    "1-t4": {"gpus": gpus_of("Tesla T4", 15360, 1, 7.5)},
    "2-l4": {"gpus": gpus_of("NVIDIA L4", 23034, 2, has_nvlink=False)},
    "4-a100": {"gpus": gpus_of("NVIDIA A100-SXM4-40GB", 40960, 4)},
    "8-h100": {"gpus": gpus_of("NVIDIA H100", 81559, 8)},
    "16-h200": {"gpus": gpus_of("NVIDIA H200", 143771, 16)},
}
AUTO_VARIANTS = {
    "synchronous": [],
    "asynchronous": ["rollout.max_off_policy_steps=1", "learner.importance.mode=truncate"],
    "safe": ["run.safe_mode=always"],
    "one-rank": ["learner.num_ranks=1", "cluster.colocate=true"],
}


def chosen(preset, words):
    """Return a run's choices as overrides, or "refused" if the machine cannot hold its actors."""
    try:
        run = resolve(preset, words)
        run.require_complete()
        run.machine.plan(run.config, with_learner=True)
    except QuorumError:
        return "refused"
    return " ".join(sorted(choice.override for choice in run.choices)) or "nothing"


def cases(folder):
    """Yield the name, the preset and the overrides of each case."""
    for preset in preset_names():
        model = SMALL if preset == "replication" else load_config(preset).model.path
        yield preset, preset, inputs_for(folder, model if model in MODELS else SMALL)
    for model in ("Qwen/Qwen3-0.6B", SMALL, "Qwen/Qwen2.5-Math-7B", "Qwen/Qwen2.5-32B"):
        for variant, words in AUTO_VARIANTS.items():
            yield f"plain:{model}:{variant}", None, [*inputs_for(folder, model), *words]


def assert_recorded_choices(machine, tmp_path_factory, monkeypatch):
    """Assert that all cases get the recorded choices on one of `MACHINES`."""
    use_machine(monkeypatch, **MACHINES[machine])
    names = {}
    for name, preset, words in cases(tmp_path_factory.getbasetemp() / "grid"):
        names.setdefault(chosen(preset, words), []).append(name)
    text = "".join(f"{' '.join(group)}\n    {choices}\n" for choices, group in names.items())
    record = ROOT / f"tests/data/choices/{machine}.txt"
    if os.environ.get("RECORD_CHOICES"):
        record.write_text(text)
    difference = difflib.unified_diff(record.read_text().splitlines(), text.splitlines(), lineterm="")
    assert text == record.read_text(), "\n".join(difference)
