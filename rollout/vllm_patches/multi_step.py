"""Multi-step decoding: a vLLM worker runs several decode passes for one decision of the scheduler.

vLLM's scheduler and output processor run Python code for every sequence in every pass. With a small model, that takes
several times as long as the GPU's work. The worker keeps each sequence's last token and length on the GPU, so it can
repeat a pass without them. It then returns all tokens at once, and the scheduler drops those after a sequence's end.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from vllm.config import CUDAGraphMode
from vllm.forward_context import set_forward_context
from vllm.model_executor.models.interfaces import requires_raw_input_tokens
from vllm.v1.outputs import AsyncModelRunnerOutput, LogprobsLists
from vllm.v1.worker.gpu import model_runner

EXTRA_PASSES = "quorum_extra_passes"
"""The attribute of a `SchedulerOutput` that holds the number of passes to run after the scheduled one."""


class MultiStepRunner:
    """Makes a vLLM model runner run the extra passes that the scheduler asks for."""

    def __init__(self, runner: Any) -> None:
        self._runner = runner
        self._prepare_inputs, self._sample_tokens = runner.prepare_inputs, runner.sample_tokens
        runner.prepare_inputs, runner.sample_tokens = self.prepare_inputs, self.sample_tokens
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
        return _JoinedOutput(first, [self._decode() for _ in range(num_extra)])

    def _decode(self) -> Any:
        """Advance every sequence of the last batch by one token, and return the sampler's output."""
        runner, batch = self._runner, self._batch
        self._advance_inputs()
        sampled, num_sampled, num_rejected = runner.sample(self._forward(), batch, None)
        tokens = sampled.sampled_token_ids
        runner.postprocess_sampled(batch.idx_mapping, tokens, num_sampled, num_rejected, batch.query_start_loc)
        return sampled

    def _advance_inputs(self) -> None:
        """Write each sequence's last token, position and length into the batch's buffers."""
        batch, buffers, states = self._batch, self._runner.input_buffers, self._runner.req_states
        batch.num_computed_tokens_np += 1
        batch.seq_lens_cpu_upper_bound[: batch.num_reqs] += 1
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

    def _forward(self) -> Any:
        runner, batch, mode = self._runner, self._batch, self._graph.cg_mode
        tables, slots = runner.prepare_attn(batch)
        cache = runner.kv_cache_config
        attention = runner.model_state.prepare_attn(batch, mode, tables, slots, runner.attn_groups, cache)
        inputs = self._model_inputs()  # This also fills a graph's buffers.
        if mode == CUDAGraphMode.FULL:
            return runner.cudagraph_manager.run_fullgraph(self._graph)
        with set_forward_context(
            attention,
            runner.vllm_config,
            num_tokens=batch.num_tokens_after_padding,
            slot_mapping=model_runner.build_slot_mappings_by_layer(slots, cache),
            is_padding=batch.is_padding,
        ):
            return runner.model(**inputs)

    def _model_inputs(self) -> dict[str, Any]:
        runner, batch = self._runner, self._batch
        inputs = {
            "input_ids": batch.input_ids,
            "positions": batch.positions,
            "inputs_embeds": None,
            "intermediate_tensors": None,
        }
        if runner.uses_inputs_embeds:  # A model with a vision tower takes embeddings, also for text.
            inputs["inputs_embeds"] = runner.model_state.prepare_inputs_embeds({}, batch, runner.req_states)
            if not requires_raw_input_tokens(runner.model):
                inputs["input_ids"] = None
        return {**inputs, **runner.model_state.prepare_inputs(batch, runner.req_states)}


class _JoinedOutput(AsyncModelRunnerOutput):
    """The output of a scheduled pass, followed by the tokens and log-probabilities of its extra passes."""

    def __init__(self, first: Any, extra: list[Any]) -> None:
        self._first = first
        tokens = torch.cat([one.sampled_token_ids for one in extra], dim=1)
        scores = [one.logprobs_tensors[:3] for one in extra if one.logprobs_tensors is not None]
        stacked = [torch.stack(column, dim=1) for column in zip(*scores, strict=True)]
        self._copies = [tensor.to("cpu", non_blocking=True) for tensor in (tokens, *stacked)]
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
