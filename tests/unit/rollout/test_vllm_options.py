import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorum.host.machine import KEPT_MEMORY
from quorum.rollout.engine import SamplerSettings
from quorum.rollout.engines.vllm_options import engine_arguments, set_environment, validate_engine_options
from quorum.rollout.vllm_patches import backends


def settings(**changes: object) -> SamplerSettings:
    return SamplerSettings(**{"sampler_id": "s", "model": "m", "max_model_len": 100, **changes})  # type: ignore[arg-type]


def test_cpu_environment_selects_the_platform_and_disables_compilation() -> None:
    environ: dict[str, str] = {}
    set_environment(settings(num_threads=3, cpu_binding="1-3"), environ)
    assert environ["QUORUM_CPU_PLATFORM"] == environ["TRITON_INTERPRET"] == "1"
    assert environ["TORCHDYNAMO_DISABLE"] == "1"
    assert environ["VLLM_CPU_OMP_THREADS_BIND"] == "1-3"
    assert environ["OMP_NUM_THREADS"] == "3"
    assert environ["ONEDNN_MAX_CPU_ISA"] == "AVX512_CORE_BF16"


def test_cpu_environment_keeps_the_instruction_set_that_the_user_chose() -> None:
    environ = {"ONEDNN_MAX_CPU_ISA": "DEFAULT"}
    set_environment(settings(), environ)
    assert environ["ONEDNN_MAX_CPU_ISA"] == "DEFAULT"


@pytest.mark.parametrize(
    ("family", "is_omitted"), [("qwen3_5", True), ("llama4", True), ("mllama", True), ("gemma3n", False)]
)
def test_engine_omits_a_vision_tower_that_the_learner_omits(tmp_path: Path, family: str, is_omitted: bool) -> None:
    pytest.importorskip("transformers")
    (tmp_path / "config.json").write_text(json.dumps({"model_type": family, "text_config": {}}))
    assert engine_arguments(settings(model=str(tmp_path))).get("language_model_only", False) is is_omitted


def test_gpu_environment_keeps_vllm_defaults() -> None:
    environ: dict[str, str] = {}
    set_environment(settings(device="cuda"), environ)
    of_vllm = {"VLLM_LOGGING_LEVEL", "VLLM_MAX_STOP_STRINGS", "VLLM_NO_USAGE_STATS"}
    own = {"QUORUM_GPU_SAMPLER", "QUORUM_HIDE_TOOLKIT", "QUORUM_PLAIN_WARM_UP"}
    assert set(environ) == {"PYTHONFAULTHANDLER", *own, *of_vllm}


@pytest.mark.slow
@pytest.mark.parametrize("is_used", [False, True])
def test_gpu_engine_warms_up_top_k_and_top_p_only_if_the_run_uses_them(monkeypatch, is_used) -> None:
    params = pytest.importorskip("vllm").SamplingParams
    environ: dict[str, str] = {}
    set_environment(settings(device="cuda", uses_top_k_or_p=is_used), environ)
    monkeypatch.setenv(backends.PLAIN_WARM_UP, environ[backends.PLAIN_WARM_UP])
    monkeypatch.setattr(params, "for_sampler_warmup", params.for_sampler_warmup)  # This undoes the plug-in afterwards.
    backends.avoid_missing_compiler()
    warm_up = params.for_sampler_warmup()
    assert (warm_up.top_k > 0, warm_up.top_p < 1) == (is_used, is_used) and warm_up.logprobs


@pytest.mark.parametrize(
    ("address", "given", "expected"),
    [("192.0.2.5", None, "=eth1"), ("192.0.2.5", "ib0", "ib0"), ("127.0.0.1", None, None), ("192.0.2.9", None, None)],
)
def test_nccl_sampler_uses_the_interface_of_its_ray_node(
    monkeypatch: pytest.MonkeyPatch, address: str, given: str | None, expected: str | None
) -> None:
    addresses = {"lo": "127.0.0.1", "eth0": "198.51.100.5", "eth1": "192.0.2.5"}
    interfaces = {name: [SimpleNamespace(address=one)] for name, one in addresses.items()}
    monkeypatch.setattr("psutil.net_if_addrs", lambda: interfaces)
    ray = SimpleNamespace(is_initialized=lambda: True, util=SimpleNamespace(get_node_ip_address=lambda: address))
    monkeypatch.setitem(sys.modules, "ray", ray)
    environ = {"NCCL_SOCKET_IFNAME": given} if given else {}
    set_environment(settings(device="cuda", weight_backend="nccl"), environ)
    assert environ.get("NCCL_SOCKET_IFNAME") == expected


def test_gpu_concurrency_matches_the_planner() -> None:
    arguments = engine_arguments(settings(device="cuda"))
    assert (arguments["max_num_seqs"], arguments["max_num_batched_tokens"]) == (1024, 8192)


def test_samplers_on_gpus_compute_logits_in_float32_as_the_learner_does() -> None:
    def overrides(**changes: object) -> object:
        return engine_arguments(settings(device="cuda", **changes)).get("hf_overrides")

    assert overrides() == {"head_dtype": "float32"}
    assert overrides(engine_options={"hf_overrides": {"a": 1}}) == {"head_dtype": "float32", "a": 1}
    assert overrides(engine_options={"hf_overrides": {"head_dtype": "model"}}) == {"head_dtype": "model"}
    assert overrides(is_batch_invariant=True) is None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 1024),
        ({"max_sequences": 700}, 700),
        ({"max_sequences": 20}, 20),
        ({"engine_options": {"max_num_seqs": 2048}}, 2048),
        ({"engine_options": {"compilation_config": {"cudagraph_capture_sizes": [8]}}}, None),
        ({"engine_options": {"compilation_config": {"max_prefill_cudagraph_capture_tokens": 8}}}, 1024),
        ({"engine_options": {"speculative_config": {"method": "suffix"}}}, None),
    ],
)
def test_cuda_graphs_cover_all_sequences_unless_the_user_sizes_them(changes: dict, expected: int | None) -> None:
    compilation = engine_arguments(settings(device="cuda", **changes)).get("compilation_config", {})
    assert max(compilation.get("decode_cudagraph_capture_request_sizes", [None])) == expected
    sizes_prefills = expected is not None and "max_prefill_cudagraph_capture_tokens" not in compilation
    assert ("prefill_cudagraph_capture_token_sizes" in compilation) == sizes_prefills


def test_uncompiled_allreduce_kernels_are_disabled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fusions(workers: int, **options: object) -> tuple[object, str | None]:
        environ: dict[str, str] = {}
        two = settings(device="cuda", tensor_parallel_size=workers, engine_options=options)
        set_environment(two, environ)
        return engine_arguments(two)["compilation_config"].get("pass_config"), environ.get(
            "VLLM_ALLREDUCE_USE_FLASHINFER"
        )

    assert fusions(1) == (None, None)
    assert fusions(2) == ({"fuse_allreduce_rms": False}, "0")
    wanted = {"pass_config": {"fuse_allreduce_rms": True}}
    assert fusions(2, compilation_config=wanted) == (wanted["pass_config"], None)
    (tmp_path / "flashinfer_jit_cache.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    assert fusions(2) == (None, None)


@pytest.mark.stack
@pytest.mark.xdist_group("engine")
@pytest.mark.timeout(200)
def test_cpu_engine_has_a_cache_of_the_given_size_and_schedules_synchronously(warm_engine) -> None:
    config = warm_engine.engine._llm.vllm_config
    model, cache = config.model_config, config.cache_config
    layers = model.hf_config
    token_bytes = (
        2 * layers.num_hidden_layers * layers.num_key_value_heads * model.get_head_size() * model.dtype.itemsize
    )
    cache_gib = cache.num_gpu_blocks * cache.block_size * token_bytes / 2**30
    assert cache_gib == pytest.approx(warm_engine.engine._settings.kv_cache_gib, rel=0.01)
    assert not config.scheduler_config.async_scheduling


def test_user_options_override_defaults_but_not_reserved_arguments() -> None:
    arguments = engine_arguments(settings(engine_options={"block_size": 64, "swap_space": 1}))
    assert (arguments["block_size"], arguments["swap_space"]) == (64, 1)
    assert arguments["logprobs_mode"] == "processed_logprobs"
    assert arguments["generation_config"] == "vllm"


def test_reserved_option_error_names_the_setting() -> None:
    assert validate_engine_options({"max_model_len": 5}) == [
        "rollout.engine.options.max_model_len is set by rollout.max_model_len. Remove this option."
    ]


@pytest.mark.stack
@pytest.mark.xdist_group("engine")
@pytest.mark.timeout(200)
def test_names_and_types_are_checked_against_the_installed_vllm() -> None:
    assert validate_engine_options({"block_size": 32, "gpu_memory_utilization": 1, "enforce_eager": True}) == []
    assert "Did you mean 'block_size'?" in validate_engine_options({"blocksize": 32})[0]
    [problem] = validate_engine_options({"max_num_seqs": "many"})
    assert problem.startswith("rollout.engine.options.max_num_seqs is 'many' (str)")
    assert len(validate_engine_options({"enforce_eager": "yes", "max_num_seqs": 1.5})) == 2


def test_learner_allocator_settings_are_removed_for_engines() -> None:
    environ = {**KEPT_MEMORY, "MALLOC_ARENA_MAX": "7"}
    set_environment(settings(), environ)
    assert {name: value for name, value in environ.items() if name in KEPT_MEMORY} == {"MALLOC_ARENA_MAX": "7"}


def test_batch_invariant_mode_is_passed_from_the_driver() -> None:
    environ: dict[str, str] = {}
    set_environment(settings(), environ)
    assert "VLLM_BATCH_INVARIANT" not in environ
    set_environment(settings(is_batch_invariant=True), environ)
    assert environ["VLLM_BATCH_INVARIANT"] == "1"


@pytest.mark.stack
@pytest.mark.xdist_group("engine")
@pytest.mark.timeout(200)
def test_vllm_speculative_config_is_rejected_only_on_cpu() -> None:
    options = {"speculative_config": {"method": "ngram", "num_speculative_tokens": 3}}
    [problem] = validate_engine_options(options, device="cpu")
    assert "'ngram'" in problem and "Remove this option" in problem
    assert validate_engine_options(options, device="cuda") == []


@pytest.mark.stack
@pytest.mark.xdist_group("engine")
@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"hf_overrides": {"head_dtype": "model", "rope_parameters": {}}}, "hf_overrides.rope_parameters"),
        ({"hf_config_path": "other"}, "hf_config_path"),
        ({"disable_sliding_window": True}, "disable_sliding_window"),
    ],
)
def test_options_that_change_the_model_of_the_samplers_are_refused(options, name):
    [problem] = validate_engine_options(options)
    assert problem.startswith(f"rollout.engine.options.{name} would change the model") and "config.json" in problem


def test_a_colocated_sampler_keeps_its_draft_model_through_sleep() -> None:
    options = {"speculative_config": {"method": "mtp", "num_speculative_tokens": 1}}
    arguments = engine_arguments(settings(device="cuda", shares_device=True, engine_options=options))
    assert arguments["enable_sleep_mode"] and arguments["sleep_preserve_parameter_names"] == ["draft.*"]
