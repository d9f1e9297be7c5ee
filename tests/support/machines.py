"""Machines that a run can detect, and models that have published sizes but no weights."""

import json
import math
import shutil
from dataclasses import astuple
from functools import cache

from quorum.data.model_files import load_tokenizer
from quorum.orchestration.cluster.gpus import Gpu
from quorum.orchestration.planning.shape import read_shape
from scripts import model_table
from tests.support.integration.run_helpers import ROOT
from tests.support.published_models import sizes_of

cached_shape = cache(read_shape)
cached_tokenizer = cache(load_tokenizer)


def gpus_of(name, mib, count, capability=9.0, has_nvlink=True, has_rdma=True):
    """Return the GPUs of nodes that have up to eight each, and 2 TB of host memory."""
    return [Gpu(name, "", f"{mib} MiB", capability, 2 * 10**12, min(count, 8), has_nvlink, has_rdma)] * count


def use_machine(monkeypatch, gpus=(), cores=2, has_bfloat16=False, host_bytes=24e9):
    """Make every run detect this machine."""
    monkeypatch.setattr("torch.cuda.device_count", lambda: len(gpus))
    replaced = {
        "setup.machine.visible_gpus": lambda: gpus,
        "setup.machine.usable_cores": lambda: cores,
        "setup.machine.has_bfloat16_units": lambda: has_bfloat16,
        "planning.capacity.memory_bytes": lambda: (host_bytes, host_bytes),
        "setup.preflight.blocking_problems": lambda *_: [],
        "planning.disk.free_bytes": lambda _: math.inf,
        "setup.prompt_survey.load_tokenizer": cached_tokenizer,
        "planning.capacity.read_shape": cached_shape,
    }
    for name, value in replaced.items():
        monkeypatch.setattr(f"quorum.orchestration.{name}", value)


def use_cluster(monkeypatch, gpus):
    """Make every run with `cluster.address=auto` detect a head node and the nodes of these GPUs."""
    per_node = gpus[0].gpus_on_host if gpus else 1
    nodes = [{"CPU": 8.0}] + [{"CPU": 96.0, "GPU": float(per_node)}] * (len(gpus) // per_node)
    monkeypatch.setattr("quorum.orchestration.cluster.running_cluster.ask_cluster", lambda *_: nodes)
    monkeypatch.setattr("quorum.orchestration.cluster.gpus.ask_cluster", lambda *_: list(map(astuple, gpus)))


def inputs_for(folder, model):
    """Write a model with the sizes of `model` and 1,000 prompts, unless they exist. Return their overrides."""
    path = folder / model.replace("/", "-").replace(" ", "-")
    if not path.exists():
        shutil.copytree(ROOT / "data/demo/base", path, ignore=shutil.ignore_patterns("*.safetensors"))
        (path / "pytorch_model.bin").touch()
        sizes = sizes_of(model)
        context = sizes["max_position_embeddings"] if model in model_table.MODELS else 32768
        (path / "config.json").write_text(json.dumps({**sizes, "max_position_embeddings": context}))
    prompts = folder / "prompts.jsonl"
    if not prompts.exists():
        prompts.write_text("\n".join(json.dumps({"prompt": f"1+{number}"}) for number in range(1000)))
    return [f"run.dir={folder}/run", f"model.path={path}", f"data.train=[{{path: {prompts}}}]"]
