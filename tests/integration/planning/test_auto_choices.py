"""Tests of the settings that Quorum chooses from the model, the data and the hardware."""

from __future__ import annotations

import json
import shutil
from dataclasses import astuple, replace
from pathlib import Path

import pytest

from quorum.bench.harness import training_loop
from quorum.bench.run import plan_layouts
from quorum.configs.load import load_config
from quorum.configs.sections import changed
from quorum.errors import ConfigError, ResourceError
from quorum.orchestration.cluster.diagnostics import Check
from quorum.orchestration.cluster.gpus import Gpu, cuda_devices
from quorum.orchestration.planning.capacity import memory_limit
from quorum.orchestration.planning.fit_suggestions import Hardware
from quorum.orchestration.records.run_dir import RunDir
from quorum.orchestration.setup import preflight
from quorum.orchestration.setup.checked_run import check_run
from quorum.orchestration.setup.machine import Machine
from quorum.orchestration.setup.resolve import resolve
from quorum.orchestration.setup.resume.config import with_defaults_of_run
from quorum.voting import vote
from quorum.voting.balance import MIN_GROUPS
from tests.support.defaults import DEFAULTS
from tests.support.integration.run_helpers import ROOT
from tests.support.kinds import others
from tests.support.own_gpu import own_gpu
from tests.support.published_models import sizes_of

SMALL = "Qwen/Qwen2.5-Math-1.5B"
THINKING = "{{ messages[-1].content }}{% if enable_thinking is false %}<think></think>{% endif %}"


def words_for(folder: Path, context: int = 256, template: str = "", terms: int = 2, rows: int = 20) -> list[str]:
    """Write a model and prompts with `terms` numbers each, and return the overrides that name them."""
    model = shutil.copytree(ROOT / "data/demo/base", folder / "model")
    sizes = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(sizes | {"max_position_embeddings": context}))
    if template:
        (model / "chat_template.jinja").write_text(template)
    (folder / "p.jsonl").write_text("\n".join(json.dumps({"prompt": "1+" * terms + str(n)}) for n in range(rows)))
    return [f"run.dir={folder}/run", f"model.path={model}", f"data.train.0.path={folder}/p.jsonl", "cluster.device=cpu"]


@pytest.mark.parametrize(
    ("files", "overrides", "limits"),
    [
        ({}, [], (64, 192)),
        ({"context": 32768, "template": THINKING}, [], (1024, 6144)),
        *others(
            ({}, ["rollout.max_completion_tokens=24"], (232, 24)),
            ({}, ["data.max_prompt_tokens=16"], (16, 240)),
            ({}, ["rollout.max_model_len=128"], (64, 64)),
            ({"context": 32768, "terms": 1000}, [], (2048, 768)),
            ({"context": 32768}, ["voting.truncated=vote"], (1024, 256)),
            ({"context": 1600}, [], (1024, 512)),
            ({"context": 32768}, ["learner.overlong.penalty_tokens=8"], (1024, 256)),
            ({"context": 32768}, ["learner.aggregation=sequence_constant"], (1024, 256)),
            (
                {"context": 32768, "template": THINKING},
                ["data.chat_template_kwargs.enable_thinking=false"],
                (1024, 768),
            ),
        ),
    ],
)
def test_token_limits_fit_the_model_and_the_data(tmp_path, files, overrides, limits):
    run = check_run(DEFAULTS, [*words_for(tmp_path, **files), *overrides], None)
    assert (run.config.data.max_prompt_tokens, run.config.rollout.max_completion_tokens) == limits
    assert len(run.checked.train.prompts) == 20


@pytest.mark.parametrize(
    ("overrides", "rate", "equivalence"),
    [
        ([], 2e-6, "value"),
        (["learner.learning_rate=1e-6", "voting.equivalence=exact"], 1e-6, "exact"),
        *others((["learner.lora.rank=4", "voting.extractor=choice"], 5e-5, "exact")),
    ],
)
def test_only_unset_settings_are_chosen(tmp_path, overrides, rate, equivalence):
    config = check_run(DEFAULTS, [*words_for(tmp_path, rows=5), *overrides], None).config
    assert (config.learner.learning_rate, config.voting.equivalence.name) == (rate, equivalence)
    assert (config.rollout.prompts_per_step, config.rollout.completions_per_prompt) == (5, 8)


def test_options_of_plugins_cancel_no_choice(tmp_path):
    words = [*words_for(tmp_path), "voting.equivalence.options.ignore_case=true"]
    run = resolve(DEFAULTS, words)
    voting = run.config.voting
    assert (voting.equivalence.name, voting.equivalence.options) == ("value", {"ignore_case": True})
    assert with_defaults_of_run(load_config(DEFAULTS, words), run.config, run.choices).voting == voting
    RunDir.create(run.config, "hash").close()
    assert resolve(DEFAULTS, words, resume=tmp_path / "run").config.voting == voting


@pytest.mark.parametrize("order", [1, -1])
def test_other_extractor_drops_the_chosen_option_in_any_order(tmp_path, order):
    RunDir.create(resolve(DEFAULTS, words_for(tmp_path)).config).close()
    words = ["voting.extractor.name=label", "voting.extractor.options.classes=[a, b]"][::order]
    assert load_config(tmp_path / "run/config.yaml", words).voting.extractor.options == {"classes": ["a", "b"]}


def test_resume_and_stored_configuration_choose_nothing_anew(tmp_path):
    words = words_for(tmp_path)
    first = check_run(DEFAULTS, words, None)
    stored = changed(first.config, {"learner.learning_rate": 1e-6, "guard.patience_steps": 3})
    RunDir.create(stored, first.checked.prompts_hash).close()
    for source, overrides in ((DEFAULTS, words), (None, [])):
        resumed = check_run(source, overrides, stored.run_path)
        assert resumed.config.model_dump() == stored.model_dump() and not resumed.choices
    assert not check_run(stored.run_path / "config.yaml", [f"run.dir={tmp_path}/again"], None).choices
    assert not load_config(stored.run_path / "config.yaml", ["voting.extractor.name=boxed"]).voting.extractor.options
    steered = check_run(DEFAULTS, [*words, "learner.learning_rate=3e-6"], stored.run_path)
    assert steered.stretch.changes == {"learner.learning_rate": (1e-6, 3e-6)}


@pytest.mark.slow
def test_value_equivalence_merges_numbers_and_formulas_but_no_text():
    equal = [("0.5", r"\frac{1}{2}"), ("12.0", "12"), (r"2\sqrt{2}", r"\sqrt{8}"), ("x+1", "1+x"), ("x=3", "3")]
    equal += [("(0.5, 1)", r"(\frac{1}{2}, 1)"), ("007", "7")]
    different = [("no", "on"), ("AB", "BA"), ("1, 2, 3", "3, 2, 1"), ("555-1234", "556-1235")]
    different += [("[1, 2, 3]", "[3, 2, 1]"), ("1/2/2020", "2/4/2020"), ("A+", "A"), ("0.5", "0.6")]
    pairs = equal + different
    groups = vote([[rf"\boxed{{{answer}}}" for answer in pair] for pair in pairs], equivalence="value")
    assert [pair for pair, group in zip(pairs, groups, strict=True) if group.agreement == 1] == equal


@pytest.mark.slow
def test_balanced_vote_gets_the_batch_that_it_needs(tmp_path):
    voting = ["voting.rule=balanced", "voting.extractor={name: label, options: {classes: [a, b]}}"]
    run = check_run(DEFAULTS, [*words_for(tmp_path, rows=6), *voting], None)
    assert run.config.rollout.prompts_per_step == MIN_GROUPS


def published(folder: Path, model: str) -> list[str]:
    """Return the overrides for a model that has the sizes of a published one, but no weights."""
    words = words_for(folder)
    (folder / "model/model.safetensors").rename(folder / "model/pytorch_model.bin")
    (folder / "model/config.json").write_text(json.dumps({**sizes_of(model), "max_position_embeddings": 32768}))
    return words


def use_gpu(monkeypatch, mib: int, host_gb: int, capability: float = 9.0) -> str:
    """Give this machine one GPU, and return the override that selects it."""
    monkeypatch.setattr("torch.cuda.device_count", lambda: 1)
    monkeypatch.setattr(
        "quorum.orchestration.setup.machine.visible_gpus",
        lambda: [Gpu("gpu", "", f"{mib} MiB", capability, host_gb * 1e9, 1)],
    )
    monkeypatch.setattr(preflight, "blocking_problems", lambda *_: [])
    monkeypatch.setattr("quorum.orchestration.planning.disk.free_bytes", lambda _: 1e15)
    return "cluster.device=cuda"


@pytest.mark.slow
def test_small_cpu_host_gets_lora_in_training_and_in_the_benchmark(tmp_path, monkeypatch):
    monkeypatch.setattr("quorum.orchestration.planning.capacity.memory_bytes", lambda: (24e9, 24e9))
    words = published(tmp_path, SMALL)
    config = check_run(DEFAULTS, words, None).config
    assert (config.learner.lora.rank, config.learner.learning_rate) == (16, 5e-5)
    sections = {"learner", "rollout", "data", "voting"}
    assert plan_layouts(DEFAULTS, words, [])[0].config.model_dump(include=sections) == config.model_dump(
        include=sections
    )


@pytest.mark.slow
def test_balanced_vote_keeps_the_usual_batch_on_a_large_gpu(tmp_path, monkeypatch):
    words = [*published(tmp_path, SMALL), use_gpu(monkeypatch, 81559, 256), "voting.rule=balanced"]
    assert check_run(DEFAULTS, [*words, "voting.extractor=choice"], None).config.rollout.prompts_per_step == 16


@pytest.mark.slow
def test_small_gpu_gets_lora_as_a_choice_in_the_plan_and_as_advice(tmp_path, monkeypatch):
    words = [*published(tmp_path, SMALL), use_gpu(monkeypatch, 24564, 64)]
    room = Hardware(gpus=1, gpu_bytes=24564 << 20)
    assert resolve(DEFAULTS, words, Machine.of(room), with_pilot=True).choices == check_run(DEFAULTS, words).choices
    with pytest.raises(ResourceError, match=r"rank=16 learner.learning_rate=5e-05.*offload") as refused:
        check_run("replication", words, None)
    check_run("replication", words + str(refused.value).partition("LoRA (")[2].partition(")")[0].split(), None)


@pytest.mark.slow
def test_t4_advice_is_for_the_supported_types_and_counts_the_processes(tmp_path, monkeypatch):
    words = [*published(tmp_path, "Qwen/Qwen3-0.6B"), use_gpu(monkeypatch, 15360, 13, 7.5)]
    words += ["rollout.dtype=bfloat16", "learner.precision=bfloat16"]
    with pytest.raises(ResourceError, match="dtype=float16") as refused:
        check_run("replication", words, None)
    assert "offload=" not in str(refused.value)
    words += [word for word in str(refused.value).split() if "=" in word]
    check_run("replication", words, None)
    use_gpu(monkeypatch, 15360, 10, 7.5)
    with pytest.raises(ResourceError, match=r"need 11\.\d GB of host memory"):
        check_run("replication", words, None)


@pytest.mark.slow
def test_run_that_fits_only_with_long_prompts_is_not_refused(tmp_path, monkeypatch):
    words = [*published(tmp_path, SMALL), use_gpu(monkeypatch, 65536, 200)]
    assert check_run("replication", words, None).config.learner.gradient_checkpointing
    notes = check_run("replication", [*words, "learner.gradient_checkpointing=false"], None).checked.notes
    assert any("activations exceed the memory" in note for note in notes)


@pytest.mark.slow
def test_replications_keep_their_values_and_get_warnings(tmp_path):
    run = check_run(
        "replication", [*words_for(tmp_path, 32768, THINKING), "learner.lora.rank=4", "rollout.dtype=float32"], None
    )
    notes = " ".join(run.checked.notes)
    assert "max_completion_tokens=1024 may cut off" in notes and "learning_rate=1e-06 suits full training" in notes


def test_missing_packages_with_one_fix_are_one_problem(tmp_path, monkeypatch):
    missing = [Check(name, "missing", "not installed", "quorum install") for name in ("ray", "vllm")]
    monkeypatch.setattr(preflight, "blocking_problems", lambda *_: missing)
    with pytest.raises(ResourceError, match=r"^This machine .* ray: not installed, vllm: not installed; fix: quorum"):
        check_run(DEFAULTS, words_for(tmp_path), None)


@pytest.mark.parametrize(("num_steps", "schedule"), [(20, (100, 20)), (1000, (0, 31.25))])
def test_a_short_run_evaluates_fewer_prompts_less_often(tmp_path, num_steps, schedule):
    words = [*words_for(tmp_path, rows=150), f"evaluation.data.0.path={tmp_path}/p.jsonl", f"run.num_steps={num_steps}"]
    run = check_run(DEFAULTS, words, None)
    assert (run.config.evaluation.max_prompts, run.config.evaluation.doubling_from) == schedule
    assert run.config.selects_model


@pytest.mark.slow
@pytest.mark.parametrize(("sizes", "linked", "width"), [([8], 8, 4), ([8], 2, 1), ([6, 2], 8, 2)])
def test_a_driver_without_gpus_takes_the_layout_from_the_nodes(tmp_path, monkeypatch, sizes, linked, width):
    rows, nodes = [], [{"CPU": 8.0}, *({"CPU": 64.0, "GPU": float(size)} for size in sizes)]
    for size in sizes:
        with monkeypatch.context() as on_node:
            own_gpu(tmp_path / "bin", on_node, count=size, linked=linked)
            rows += [astuple(replace(gpu, host_bytes=10**12, has_rdma=True)) for gpu in cuda_devices()]
    monkeypatch.setattr("quorum.orchestration.cluster.running_cluster.ask_cluster", lambda *_: nodes)
    monkeypatch.setattr("quorum.orchestration.cluster.gpus.ask_cluster", lambda *_: rows)
    monkeypatch.setattr("quorum.orchestration.planning.disk.free_bytes", lambda _: 1e15)
    words = [*published(tmp_path, "Qwen/Qwen2.5-Math-7B"), "cluster.device=auto", "cluster.address=auto"]
    words.append("rollout.max_completion_tokens=3072")
    run = check_run(DEFAULTS, words, None)
    assert [one.tensor_parallel_size for one in run.checked.plan.samplers] == [width] * (8 // width)
    assert [one.value for one in run.choices if one.setting == "rollout.num_samplers"] == [8 // width]
    assert "tensor_parallel_size" not in str(run.checked.notes)
    assert plan_layouts(DEFAULTS, words, [8])[0].config.learner.num_ranks == 8, "--samplers counts single GPUs"


def use_node(monkeypatch, gpus) -> str:
    """Give this machine these GPUs, and return the override that selects them."""
    word = use_gpu(monkeypatch, 0, 0)
    monkeypatch.setattr("torch.cuda.device_count", lambda: len(gpus))
    monkeypatch.setattr(
        "quorum.orchestration.setup.machine.visible_gpus", lambda: [replace(gpu, host_bytes=10**12) for gpu in gpus]
    )
    return word


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "mib", "given", "expected"),
    [("Qwen/Qwen2.5-32B", 40960, [], (4, 8)), (SMALL, 81920, ["cluster.colocate=false"], (1, 6))],
)
def test_benchmarked_sampler_counts_get_the_placement_that_fits(tmp_path, monkeypatch, model, mib, given, expected):
    node = use_node(monkeypatch, [Gpu("A100", "", f"{mib} MiB", 8.0, None, 8, True)] * 8)
    words = [*published(tmp_path, model), node, *given]
    [layout] = plan_layouts(DEFAULTS, words, [2])
    for config in (layout.config, load_config(DEFAULTS, [*words, *layout.overrides])):
        assert (config.rollout.tensor_parallel_size, config.learner.num_ranks) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("linked", "speed"), [(2, 450e9), (1, 64e9), (None, 450e9)])
def test_only_a_topology_without_nvlink_overrules_the_data_sheet(tmp_path, monkeypatch, linked, speed):
    own_gpu(tmp_path / "bin", monkeypatch, count=2, linked=linked)
    run = check_run(DEFAULTS, [*published(tmp_path, SMALL), use_node(monkeypatch, cuda_devices())], None)
    limit = memory_limit(run.config, run.checked.plan, run.checked.model, 8, run.checked.gpus)
    assert limit.hardware.link_between(2) == speed


@pytest.mark.slow
def test_a_benchmark_whose_wide_samplers_fail_names_the_setting(tmp_path, monkeypatch):
    def fail(*_):
        raise ResourceError("The engine cannot split the model.")

    node = use_node(monkeypatch, [Gpu("H100", "", "81559 MiB", 9.0, None, 8, True)] * 8)
    [layout] = plan_layouts(DEFAULTS, [*published(tmp_path, "Qwen/Qwen2.5-Math-7B"), node], [])
    with pytest.raises(ResourceError, match=r"try rollout\.tensor_parallel_size=1"), training_loop(layout.config, fail):
        pass


@pytest.mark.slow
def test_a_users_zero_stage_is_checked_against_the_default_precision(tmp_path, monkeypatch):
    words = [*words_for(tmp_path), use_gpu(monkeypatch, 81559, 128), "rollout.dtype=float16", "learner.zero_stage=1"]
    with pytest.raises(ConfigError, match="would leave random offsets"):
        check_run(DEFAULTS, [*words, "learner.dither=true"], None)
    assert not check_run(DEFAULTS, words, None).config.learner.dither


def test_resume_keeps_the_stored_values_after_the_preset_has_changed(tmp_path):
    words, file = words_for(tmp_path), tmp_path / "my.yaml"
    file.write_text("run: {dir: unused}")
    first = check_run(file, words)
    stored = changed(first.config, {"learner.max_update_kl": 0.5, "learner.skip.zero_gradient": False})
    RunDir.create(stored, first.checked.prompts_hash, first.authorship).close()
    for source in (file, DEFAULTS, load_config(file, words)):
        assert resolve(source, resume=stored.run_path).config.model_dump() == stored.model_dump()
    todays = first.config.learner.max_update_kl
    file.write_text(f"run: {{dir: unused}}\nlearner: {{max_update_kl: {todays}}}")
    for source, overrides in ((file, []), (DEFAULTS, [f"learner.max_update_kl={todays}"])):
        assert resolve(source, overrides, resume=stored.run_path).config.learner.max_update_kl == todays


@pytest.mark.slow
def test_the_upper_limit_needs_room_in_the_kv_cache(tmp_path, monkeypatch):
    """The model needs 56 KiB per token, so this cache holds 1,685 tokens."""
    monkeypatch.setattr("quorum.orchestration.planning.capacity.memory_bytes", lambda: (99e9, 99e9))
    run = resolve(DEFAULTS, [*published(tmp_path, SMALL), "cluster.kv_cache_gib=0.09"], with_pilot=True)
    assert run.config.max_model_len == 1024 + 512


def test_training_on_stored_groups_takes_their_limit(tmp_path):
    words = words_for(tmp_path)
    source = resolve(DEFAULTS, [*words, f"run.dir={tmp_path}/source", "rollout.max_completion_tokens=24"]).config
    RunDir.create(source, "hash").close()
    (source.run_path / "groups").mkdir(exist_ok=True)
    run = resolve(DEFAULTS, [*words, "run.mode=train_only", f"data.groups={source.run_path}", "evaluation.data=[]"])
    assert run.config.rollout.max_completion_tokens == 24
