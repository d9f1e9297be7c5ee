"""Lists the names that Quorum uses from inside vLLM, which any release may change. Start an upgrade from its failures.

Only the names that `vllm` itself exports count as public.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from importlib.util import find_spec

import pytest

from tests.support.source_rules import PACKAGES, ROOT, sources
from tests.support.vllm_source import base_names, find, imported_names, parameters

pytestmark = pytest.mark.skipif(find_spec("vllm") is None, reason="vLLM is not installed")

_TRANSFER = "vllm.distributed.weight_transfer"
_RUNNER = "vllm.v1.worker.gpu"
USED = {
    "rollout/engines/vllm.py": {
        "vllm.usage.usage_lib.UsageContext": "ENGINE_CONTEXT",
        "vllm.engine.arg_utils.AsyncEngineArgs": "create_engine_config(usage_context, ...)",
        "vllm.inputs": "tokens_input(prompt_token_ids, cache_salt, ...)",
        "vllm.outputs.CompletionOutput": "weight_versions",
        "vllm.outputs.WeightVersionSpan": "version start",
        "vllm.logprobs.FlatLogprobs": "token_ids logprobs",
        "vllm.v1.engine.exceptions": "EngineDeadError",
        "vllm.v1.engine.async_llm.AsyncLLM": """
            from_vllm_config(vllm_config, enable_log_requests, disable_log_stats, ...) shutdown(...)
            generate(prompt, sampling_params, request_id, priority, ...) abort(request_id, ...) errored output_processor
            collective_rpc(method, timeout, args, kwargs, ...) pause_generation(mode, clear_cache, ...)
            resume_generation() reset_prefix_cache(reset_running_requests, ...) sleep(level, ...) wake_up(tags)
            start_weight_update() finish_weight_update(weight_version) update_weight_version(new_version)
        """,
        "vllm.v1.engine.output_processor.OutputProcessor": """
            request_states
        """,
        "vllm.v1.engine.output_processor.RequestState": "detokenizer",
        "vllm.v1.engine.detokenizer.IncrementalDetokenizer": "num_output_tokens()",
        "vllm.v1.worker.gpu_worker.Worker": "check_health() init_weight_transfer_engine(init_info)",
    },
    "rollout/engines/vllm_completions.py": {"vllm.sampling_params.RequestOutputKind": "FINAL_ONLY"},
    "rollout/vllm_patches/logprobs.py": {
        "vllm.envs": "VLLM_BATCH_INVARIANT",
        f"{_RUNNER}.sample.logprob": "compute_token_logprobs(logits, token_ids) _topk_log_softmax_kernel",
    },
    "rollout/vllm_patches/multi_step.py": {
        "vllm.config.CUDAGraphMode": "FULL",
        "vllm.forward_context": """
            set_forward_context(attn_metadata, vllm_config, num_tokens, slot_mapping, is_padding, ...)
        """,
        "vllm.v1.outputs.AsyncModelRunnerOutput": "get_output() get_kv_connector_output()",
        "vllm.v1.outputs.LogprobsLists": "logprob_token_ids logprobs sampled_token_ranks cu_num_generated_tokens",
        f"{_RUNNER}.model_runner": """
            prepare_pos_seq_lens(idx_mapping, query_start_loc, num_computed_tokens, pos, seq_lens)
            combine_sampled_and_draft_tokens(input_ids, idx_mapping, last_sampled_tokens, query_start_loc, seq_lens,
                prefill_len, draft_tokens, cu_num_logits, num_logits, ...)
            build_slot_mappings_by_layer(slot_mappings, kv_cache_config)
        """,
        f"{_RUNNER}.model_runner.GPUModelRunner": """
            prepare_inputs(scheduler_output, batch_req_state, batch_desc, num_active_loras) prepare_attn(input_batch)
            sample_tokens(grammar_output) sample(hidden_states, input_batch, grammar_output)
            postprocess_sampled(idx_mapping, sampled_tokens, num_sampled, num_rejected, query_start_loc, ...)
            input_buffers req_states model_state attn_groups cudagraph_manager uses_inputs_embeds
        """,
        f"{_RUNNER}.input_batch.InputBatch": """
            num_reqs idx_mapping query_start_loc seq_lens cu_num_logits input_ids positions is_padding
            num_computed_tokens_np seq_lens_cpu_upper_bound num_tokens_after_padding
        """,
        f"{_RUNNER}.model_states.default.DefaultModelState": """
            prepare_inputs_embeds(scheduled_encoder_inputs, input_batch, req_states)
        """,
        "vllm.model_executor.models.interfaces": "requires_raw_input_tokens(model)",
    },
    "rollout/vllm_patches/output_processor.py": {
        "vllm.v1.engine.output_processor.OutputProcessor": """
            request_states tokenizer add_request(request, ...) update_scheduler_stats(scheduler_stats)
        """,
        "vllm.v1.engine.output_processor.RequestState": "logprobs_processor",
        "vllm.v1.engine.logprobs.LogprobsProcessor": "tokenizer",
    },
    "rollout/engines/vllm_routes.py": {
        "vllm.config.aux_output.AuxOutputConfig": "enable_return_routed_experts compact_layers",
        "vllm.engine.arg_utils.AsyncEngineArgs": "aux_output_config",
        "vllm.outputs.CompletionOutput": "routed_experts",
    },
    "rollout/vllm_patches/scheduler.py": {
        "vllm.v1.core.sched.async_scheduler.AsyncScheduler": "__init__(...) schedule(...) update_from_output(...)",
        "vllm.v1.core.sched.scheduler.Scheduler": """
            __init__(vllm_config, ...) schedule(...) _free_request(request, ...) make_stats(...) running waiting
            max_num_active_reqs hash_block_size reset_preempted_req_ids kv_cache_config kv_cache_manager
            add_request(request) update_from_output(scheduler_output, model_runner_output) num_lookahead_tokens
            has_mamba_layers max_num_scheduled_tokens
        """,
        "vllm.v1.core.sched.request_queue.RequestQueue": "prepend_request(request) remove_request(request)",
        "vllm.v1.core.sched.output.SchedulerOutput": "preempted_req_ids",
        "vllm.v1.core.kv_cache_manager.KVCacheManager": "usage block_pool get_blocks(request_id)",
        "vllm.v1.core.kv_cache_manager.KVCacheBlocks": "blocks",
        "vllm.v1.core.block_pool.BlockPool": "get_num_free_blocks()",
        "vllm.v1.core.single_type_kv_cache_manager": """
            FullAttentionManager SlidingWindowManager.Params.sliding_window
            ChunkedLocalAttentionManager.Params.attention_chunk_size
        """,
        "vllm.v1.kv_cache_interface.KVCacheConfig": "num_blocks kv_cache_groups",
        "vllm.v1.kv_cache_interface.KVCacheGroup": "block_size manager_cls manager_config",
        "vllm.v1.kv_cache_interface.ManagerConfig": "params",
        "vllm.v1.metrics.stats.SchedulerStats": """
            kv_cache_usage num_waiting_reqs num_skipped_waiting_reqs num_preempted_reqs step_counter
        """,
        "vllm.v1.request.Request": """
            block_hashes num_prompt_tokens num_output_tokens max_tokens arrival_time sampling_params
            num_computed_tokens num_in_flight_tokens num_output_placeholders is_prefill_chunk
        """,
    },
    "rollout/vllm_patches/backends.py": {
        "vllm.config.compilation": "FI_ALLREDUCE_FUSION_MAX_SIZE_MB",
        "vllm.platforms": "current_platform",
        "vllm.platforms.cuda.CudaPlatformBase": "get_valid_backends(device_capability, attn_selector_config, ...)",
        "vllm.platforms.cuda._BackendCandidate": "backend priority",
        "vllm.platforms.interface.Platform": "get_mla_prefill_backend_cls(mla_selector_config)",
        "vllm.utils.flashinfer": "_flashinfer_nvcc_path() has_flashinfer",
        "vllm.v1.attention.selector.AttentionSelectorConfig": "kv_cache_dtype",
        "vllm.v1.attention.backends.mla.prefill.base.MLAPrefillBackend": "get_name() validate_configuration(...)",
        "vllm.v1.attention.backends.mla.prefill.registry.MLAPrefillBackendEnum": "FLASH_ATTN FLASHINFER TRTLLM_RAGGED",
    },
    "rollout/transfer/__init__.py": {
        f"{_TRANSFER}.factory.WeightTransferEngineFactory": "register_engine(name, module_path_or_cls, class_name)",
    },
    "rollout/transfer/receiver.py": {
        f"{_TRANSFER}.base.WeightTransferEngine": """
            __init__(config, vllm_config, device, model) init_transfer_engine(init_info) start_weight_update()
            update_weights(update_info) receive_weights(update_info) finish_weight_update() shutdown()
            init_info_cls update_info_cls model model_config parallel_config device
        """,
        f"{_TRANSFER}.ipc_engine.IPCWeightTransferEngine": "parse_update_info(update_dict)",
        f"{_TRANSFER}.ipc_engine.IPCWeightTransferInitInfo": "packed",
        f"{_TRANSFER}.ipc_engine.IPCWeightTransferUpdateInfo": "ipc_handles",
        f"{_TRANSFER}.nccl_engine.NCCLWeightTransferEngine": """
            init_transfer_engine(init_info) receive_weights(update_info) model_update_group
        """,
        f"{_TRANSFER}.nccl_engine.NCCLWeightTransferInitInfo": """
            master_address master_port rank_offset world_size packed packed_buffer_size_bytes packed_num_buffers
        """,
        f"{_TRANSFER}.nccl_engine.NCCLWeightTransferUpdateInfo": "names dtype_names shapes",
        "vllm.model_executor.model_loader.reload": "start_reload(model) finish_reload(model, model_config, device)",
        "vllm.model_executor.model_loader.reload.layerwise": "get_layerwise_info(layer)",
        "vllm.model_executor.model_loader.reload.types.LayerReloadingInfo": "can_load() loaded_weights load_numel",
        "vllm.v1.core.sched.output.SchedulerOutput": "total_num_scheduled_tokens num_scheduled_tokens",
        "vllm.v1.worker.gpu.model_runner.GPUModelRunner": "kv_caches get_model() execute_model(scheduler_output, ...)",
        "vllm.v1.worker.gpu_worker.Worker": """
            rank model_runner weight_transfer_engine update_weights(update_info) _end_weight_update(refresh)
        """,
    },
    "rollout/cpu_platform/platform.py": {
        "vllm.platforms.cpu.CpuPlatform": """
            import_kernels() get_attn_backend_cls(selected_backend, attn_selector_config, num_heads)
            check_and_update_config(vllm_config) register_triton_kernel_overrides()
            import_ir_kernels() get_default_ir_op_priority(vllm_config)
        """,
        "vllm.config.model.ModelConfig": "is_hybrid is_attention_free use_mla",
        "vllm.config.cache.CacheConfig": "mamba_block_size",
        "vllm.config.kernel.KernelConfig": "enable_jit_warmup",
        "vllm.config.kernel.IrOpPriorityConfig": "with_default rms_norm rotary_embedding",
        "vllm.triton_utils.dispatcher": "register_kernels(overrides)",
        "vllm.v1.attention.backends.mla.cpu_mla": "CPUMLABackend",
        "vllm.v1.attention.selector.AttentionSelectorConfig": "use_mla use_sparse",
        "vllm.v1.worker.cpu_worker": "CPUWorker",
    },
    "rollout/cpu_platform/attention.py": {
        "vllm.v1.attention.backend": """
            AttentionType.DECODER AttentionImpl.__init__(num_heads, head_size, scale, num_kv_heads, alibi_slopes,
                sliding_window, kv_cache_dtype, logits_soft_cap, attn_type, kv_sharing_target_layer_name, ...)
            AttentionImpl.forward(layer, query, key, value, kv_cache, attn_metadata, output, ...)
            AttentionMetadataBuilder.__init__(...)
            AttentionMetadataBuilder.build(common_prefix_len, common_attn_metadata, fast_build)
        """,
        "vllm.v1.attention.backend.CommonAttentionMetadata": """
            num_actual_tokens block_table_tensor query_start_loc seq_lens
        """,
        "vllm.v1.attention.backends.cpu_attn": """
            CPUAttentionBackend.get_impl_cls() CPUAttentionBackend.get_builder_cls()
            CPUAttentionBackendImpl.do_kv_cache_update(layer, key, value, kv_cache, slot_mapping)
        """,
    },
    # For the replaced kernels, tests/integration/main_paths/test_cpu_kernels.py checks the arguments and the results.
    "rollout/cpu_platform/batch.py": {
        f"{_RUNNER}.input_batch": """
            prepare_prefill_inputs prepare_pos_seq_lens combine_sampled_and_draft_tokens get_num_sampled_and_rejected
            post_update
        """,
        f"{_RUNNER}.buffer_utils": "_apply_write_kernel",
        f"{_RUNNER}.block_table": "_gather_block_tables_kernel _compute_slot_mappings_kernel",
    },
    "rollout/cpu_platform/sampling.py": {
        "vllm.v1.sample.ops.topk_topp_sampler": "apply_top_k_top_p apply_top_k_top_p_pytorch(allow_cpu_sync, ...)",
        f"{_RUNNER}.sample.gumbel": "apply_temperature gumbel_sample",
        f"{_RUNNER}.sample.logprob": "compute_token_logprobs _ranks_kernel",
        f"{_RUNNER}.sample.min_p": "apply_min_p",
    },
    "rollout/cpu_platform/fused_ops.py": {
        "vllm.ir.op.IrOp": "register_impl(provider, supports_args, ...)",
        "vllm.ir.ops": "rms_norm rotary_embedding",
    },
    "rollout/cpu_platform/layers.py": {
        "vllm.model_executor.layers.utils": "dispatch_cpu_unquantized_gemm(layer, remove_weight)",
        "vllm.model_executor.layers.fused_moe.oracle.unquantized": """
            convert_to_unquantized_kernel_format(unquantized_backend, moe_config, w13_weight, w2_weight, layer)
        """,
        "vllm._cpu_ops": "cpu_fused_moe cpu_prepack_moe_weight mla_decode_kvcache_cpu",
    },
    "rollout/cpu_platform/recurrent.py": {
        "vllm._cpu_ops": "causal_conv1d_update_cpu_vec selective_state_update_cpu mamba_chunk_scan_fwd_cpu",
        "vllm.forward_context": "get_forward_context() ForwardContext.attn_metadata ForwardContext.no_compile_layers",
        "vllm.model_executor.layers.mamba.mamba_utils": "is_conv_state_dim_first()",
        "vllm.model_executor.layers.mamba.ops.cpu.gdn_attention": """
            register_cpu_gdn_attention_ops() cpu_gdn_attention_core(mixed_qkv, b, a, core_attn_out, layer_name)
        """,
        "vllm.utils.torch_utils": """
            LayerNameType _resolve_layer_name(layer_name) direct_register_custom_op(op_name, op_func, mutates_args, ...)
        """,
        "vllm.v1.attention.backends.gdn_attn.GDNAttentionMetadata": """
            non_spec_state_indices_tensor non_spec_query_start_loc has_initial_state
        """,
    },
    "learner/sync/gpu_transfer.py": {
        "vllm.distributed.device_communicators.pynccl.PyNcclCommunicator": "__init__(group, device, ...)",
        "vllm.distributed.utils.StatelessProcessGroup": "rank world_size store",
        "vllm.utils.nccl": "unpinned_nccl_env()",
        f"{_TRANSFER}.ipc_engine.IPCTrainerWeightTransferEngine": """
            __init__(client, source, is_sender, packed, packed_buffer_size_bytes) send_weights()
            _all_gather_and_merge_handles(handles) gpu_uuid
        """,
        f"{_TRANSFER}.nccl_engine.NCCLTrainerWeightTransferEngine": """
            __init__(client, source, is_sender, rank, packed, packed_buffer_size_bytes, packed_num_buffers)
            send_weights() shutdown() _broadcast(meta, src) _checked_iter(source, meta) model_update_group
            packed_buffer_size_bytes packed_num_buffers
        """,
        f"{_TRANSFER}.packed_tensor": """
            packed_nccl_broadcast_producer(iterator, group, src, post_iter_func, buffer_size_bytes, num_buffers)
        """,
    },
    "learner/sync/transfer.py": {
        f"{_TRANSFER}.base.ParamMeta": "name dtype shape",
        f"{_TRANSFER}.base.WeightSource": "metadata iter_full()",
        f"{_TRANSFER}.base.VLLMWeightSyncClient": """
            init_weight_transfer_engine(init_info) start_weight_update() update_weights(update_info)
            finish_weight_update(weight_version)
        """,
    },
    "quorum/sync/nccl_group.py": {
        "vllm.distributed.device_communicators.pynccl.PyNcclCommunicator": """
            broadcast(tensor, src, stream) destroy() disabled device
        """,
    },
    "learner/rank.py": {_TRANSFER: "factory"},
    "learner/model/kernels.py": {
        "vllm.vllm_flash_attn.cute.interface": """
            flash_attn_varlen_func(q, k, v, cu_seqlens_q, cu_seqlens_k, max_seqlen_q, max_seqlen_k, softmax_scale,
                causal, window_size, ...)
        """,
    },
}
"""For each of Quorum's files, the vLLM modules and classes that it uses, each with the members that it uses.

A function is followed by its parameters. After a final "...", vLLM may have further ones, in any position.
"""

_MEMBER = re.compile(r"([\w.]+)(?:\(([^)]*)\))?")
_PATH = re.compile(r"vllm(\.\w+){2,}")


def _listed(file: str) -> Iterator[tuple[str, list[str] | None]]:
    """Yield each full name that the table lists for a file, with its parameters or None."""
    for owner, members in USED.get(file, {}).items():
        for member in _MEMBER.finditer(members):
            yield f"{owner}.{member[1]}", None if member[2] is None else member[2].replace(",", " ").split()


@pytest.mark.parametrize(
    ("file", "name", "expected"),
    [pytest.param(file, name, expected, id=name) for file in USED for name, expected in _listed(file)],
)
def test_vllm_has_the_name(file: str, name: str, expected: list[str] | None) -> None:
    definition = find(name)
    assert definition is not None, f"vLLM no longer has {name}, which {file} uses."
    if expected is not None:
        found = parameters(definition)
        if expected[-1:] == ["..."]:
            found = [*(one for one in found if one in expected), "..."]
        assert found == expected, f"{name} now takes {parameters(definition)}. Check its use in {file}."


def test_table_lists_every_imported_name_and_overridden_method() -> None:
    assert [file for file in USED if not (ROOT / file).is_file()] == []
    missing = []
    for path in sources(*PACKAGES):
        file, text = path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8")
        if "vllm." in text:
            listed = [f"{name}." for name, _ in _listed(file)]
            for name in _used(ast.parse(text), f"quorum.{file}".replace("/", ".")):
                if not any(one.startswith(f"{name}.") for one in listed):
                    missing.append(f"{file}: {name}")
    assert missing == []


def _used(tree: ast.Module, package: str) -> Iterator[str]:
    """Yield the private vLLM names that a module imports, names in a string, or overrides in a direct subclass."""
    imported = {alias: name for alias, name in imported_names(tree, package).items() if _PATH.fullmatch(name)}
    yield from imported.values()
    for node in ast.walk(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and _PATH.fullmatch(node.value):
            yield node.value
        elif isinstance(node, ast.ClassDef):
            methods = [one.name for one in node.body if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)]
            bases = [imported[base] for base in base_names(node) if base in imported]
            yield from filter(find, (f"{base}.{method}" for base in bases for method in methods))
