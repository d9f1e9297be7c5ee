"""Multi-step decoding: a vLLM worker runs several decode passes for one decision of the scheduler.

vLLM's scheduler and output processor run Python code for every sequence in every pass. With a small model, that takes
several times as long as the GPU's work. The worker keeps each sequence's last token and length on the GPU, so it can
repeat a pass without them. It then returns all tokens at once, and the scheduler drops those after a sequence's end.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from vllm.config import CUDAGraphMode
from vllm.forward_context import set_forward_context
from vllm.v1.outputs import AsyncModelRunnerOutput, LogprobsLists
from vllm.v1.worker.gpu import model_runner

from ..vllm_backends import describe_backends
from .vllm_recorder import Recorder

EXTRA_PASSES = "quorum_extra_passes"
"""The attribute of a `SchedulerOutput` that holds the number of passes to run after the scheduled one."""
MIN_REPLAYS = 4
"""With fewer extra passes, recording their kernels takes longer than it saves."""
MAX_RECORDED_SEQUENCES = 256
"""The largest batch whose extra passes are recorded. The recorder keeps memory for two copies of its logits."""


def _make_recorder(runner: Any) -> Recorder | None:
    """Return a recorder if the kernels around the model need nothing from the host or from other GPUs.

    Attention back ends other than FlashAttention may plan each pass on the host.
    """
    config = runner.vllm_config
    has_graphs = runner.device.type == "cuda" and config.compilation_config.cudagraph_mode.has_full_cudagraphs()
    uses_flash = describe_backends(runner.get_model()).get("attention") == "FLASH_ATTN"
    if not has_graphs or not uses_flash or config.parallel_config.tensor_parallel_size > 1:
        return None
    num_logits = min(MAX_RECORDED_SEQUENCES, runner.max_num_reqs) * runner.vocab_size
    return Recorder(2 * num_logits * torch.float32.itemsize)


class MultiStepRunner:
    """Makes a vLLM model runner run the extra passes that the scheduler asks for."""

    def __init__(self, runner: Any) -> None:
        self._runner = runner
        self._prepare_inputs, self._sample_tokens = runner.prepare_inputs, runner.sample_tokens
        runner.prepare_inputs, runner.sample_tokens = self.prepare_inputs, self.sample_tokens
        self._recorder = _make_recorder(runner)
        self._num_extra = 0
        self._batch: Any = None
        self._graph: Any = None

    def prepare_inputs(self, scheduler_output: Any, requests: Any, graph: Any, *rest: Any) -> Any:
        """Prepare a scheduled pass, and keep its inputs for the extra ones."""
        self._num_extra = getattr(scheduler_output, EXTRA_PASSES, 0)
        self._batch = self._prepare_inputs(scheduler_output, requests, graph, *rest)
        self._graph = graph
        return self._batch

    @torch.inference_mode()
    def sample_tokens(self, grammar_output: Any) -> Any:
        """Finish the scheduled pass and run the extra ones. Return the tokens of all of them."""
        first = self._sample_tokens(grammar_output)
        num_extra, self._num_extra = self._num_extra, 0
        if not num_extra:
            return first
        passes = self._replay_passes(num_extra) if self._should_record(num_extra) else self._run_passes(num_extra)
        return _JoinedOutput(first, list(passes))

    def _run_passes(self, count: int) -> Iterator[list[Tensor]]:
        """Advance every sequence of the last batch by `count` tokens, and yield each pass's result of `_sample`."""
        for _ in range(count):
            self._advance_host(1)
            yield self._sample(self._forward(*self._prepare_pass()))

    def _should_record(self, count: int) -> bool:
        has_graph = self._graph.cg_mode == CUDAGraphMode.FULL
        is_worthwhile = count >= MIN_REPLAYS and self._batch.num_reqs <= MAX_RECORDED_SEQUENCES
        return self._recorder is not None and has_graph and is_worthwhile

    def _replay_passes(self, count: int) -> Iterator[list[Tensor]]:
        """Yield the results of `_run_passes` from three CUDA graphs: for the inputs, the model and the sampler."""
        assert self._recorder is not None
        self._advance_host(count)  # FlashAttention needs only an upper bound on the lengths from the host.
        prepare = self._recorder.record(self._prepare_pass)
        sample = None
        for _ in range(count):
            hidden = self._forward(*prepare())
            sample = sample or self._recorder.record(partial(self._sample, hidden))
            yield [tensor.clone() for tensor in sample()]

    def _advance_host(self, count: int) -> None:
        batch = self._batch
        batch.num_computed_tokens_np += count
        batch.seq_lens_cpu_upper_bound[: batch.num_reqs] += count

    def _prepare_pass(self) -> tuple[Any, Any, dict[str, Any]]:
        """Fill the buffers for the next pass. Return its attention metadata, its cache slots and the model's inputs."""
        runner, batch = self._runner, self._batch
        self._advance_inputs()
        tables, slots = runner.prepare_attn(batch)
        mode, cache = self._graph.cg_mode, runner.kv_cache_config
        attention = runner.model_state.prepare_attn(batch, mode, tables, slots, runner.attn_groups, cache)
        return attention, slots, runner.model_state.prepare_inputs(batch, runner.req_states)

    def _sample(self, hidden: Tensor) -> list[Tensor]:
        """Return the next tokens, followed by the three tensors of their log-probabilities if those are wanted."""
        runner, batch = self._runner, self._batch
        sampled, num_sampled, num_rejected = runner.sample(hidden, batch, None)
        tokens = sampled.sampled_token_ids
        runner.postprocess_sampled(batch.idx_mapping, tokens, num_sampled, num_rejected, batch.query_start_loc)
        return [tokens, *(sampled.logprobs_tensors or ())[:3]]

    def _advance_inputs(self) -> None:
        """Write each sequence's last token, position and length into the batch's buffers."""
        batch, buffers, states = self._batch, self._runner.input_buffers, self._runner.req_states
        model_runner.prepare_pos_seq_lens(
            batch.idx_mapping,
            batch.query_start_loc,
            states.num_computed_tokens.gpu,
            buffers.positions,
            buffers.seq_lens,
        )
        model_runner.combine_sampled_and_draft_tokens(
            buffers.input_ids,
            batch.idx_mapping,
            states.last_sampled_tokens,
            batch.query_start_loc,
            batch.seq_lens,
            states.prefill_len.gpu,
            states.draft_tokens,
            batch.cu_num_logits,
            batch.num_reqs,
        )

    def _forward(self, attention: Any, slots: Any, own_inputs: dict[str, Any]) -> Any:
        runner, batch = self._runner, self._batch
        if self._graph.cg_mode == CUDAGraphMode.FULL:
            return runner.cudagraph_manager.run_fullgraph(self._graph)
        with set_forward_context(
            attention,
            runner.vllm_config,
            num_tokens=batch.num_tokens_after_padding,
            slot_mapping=model_runner.build_slot_mappings_by_layer(slots, runner.kv_cache_config),
            is_padding=batch.is_padding,
        ):
            inputs = {"input_ids": batch.input_ids, "positions": batch.positions, **own_inputs}
            return runner.model(**{"inputs_embeds": None, "intermediate_tensors": None, **inputs})


class _JoinedOutput(AsyncModelRunnerOutput):
    """The output of a scheduled pass, followed by the tokens and log-probabilities of its extra passes."""

    def __init__(self, first: Any, extra: list[list[Tensor]]) -> None:
        self._first = first
        tokens, *scores = (torch.stack(column, dim=1) for column in zip(*extra, strict=True))
        self._copies = [tensor.to("cpu", non_blocking=True) for tensor in (tokens.flatten(1), *scores)]
        self._copied = torch.Event(blocking=True)
        self._copied.record()

    def get_kv_connector_output(self) -> Any:
        return self._first.get_kv_connector_output()

    def get_output(self) -> Any:
        output = self._first.get_output()
        self._copied.synchronize()
        tokens, *scores = (copy.numpy() for copy in self._copies)
        for own, more in zip(output.sampled_token_ids, tokens.tolist(), strict=True):
            own += more
        if scores:
            columns = zip(output.logprobs[:3], scores, strict=True)
            joined = [np.concatenate([first[:, None], more], axis=1) for first, more in columns]
            num_sequences, num_passes = joined[0].shape[:2]
            rows = [column.reshape(-1, *column.shape[2:]) for column in joined]
            starts = list(range(0, num_sequences * num_passes + 1, num_passes))
            output.logprobs = LogprobsLists(*rows, starts)
        return output
