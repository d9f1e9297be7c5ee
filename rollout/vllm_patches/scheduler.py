"""vLLM's scheduler with admission control and multi-step decoding. vLLM imports this module in its engine core.

Only the number of running requests changes. Completions still start in their order of arrival, and one always runs,
so none can starve. If the cache overflows anyway, vLLM preempts as usual.
"""

from __future__ import annotations

import math
from itertools import accumulate, chain, islice
from typing import Any

from vllm.v1.core.sched.async_scheduler import AsyncScheduler
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.metrics.stats import SchedulerStats

from ..engines.admission import Admission, Demand, LayerGroup
from ..engines.vllm_completions import ROLE, SCORE_ROLE
from .multi_step import EXTRA_PASSES
from .multi_step_obstacles import Obstacles

MAX_PASSES = 16
"""The most decode passes for one decision of the scheduler. A finished sequence runs on until the next but one."""
MAX_PAUSED_SHARE = 0.5
"""If more than this fraction of the running sequences would have to skip a decision, vLLM preempts instead."""
FORECAST_PASSES = 8
"""The number of passes for which a forecast stays in force if it makes requests wait."""


def create_scheduler(*, vllm_config: Any, **arguments: Any) -> AdmittingScheduler:
    """Create the scheduler. On GPUs, vLLM normally schedules a pass while the previous one is still running."""
    kind = AsyncAdmittingScheduler if vllm_config.scheduler_config.async_scheduling else AdmittingScheduler
    return kind(vllm_config=vllm_config, **arguments)


class AdmittingScheduler(Scheduler):
    """Starts only as many requests as the KV cache is forecast to carry to their end."""

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._layers = [_layer_group(group) for group in self.kv_cache_config.kv_cache_groups]
        self._admission = Admission(self.kv_cache_config.num_blocks, self._layers, self.hash_block_size)
        self._num_slots: int = self.max_num_active_reqs
        self._next_forecast = self._num_preempted = self._num_paused = 0
        self._usage = 0.0
        self._num_scheduled_passes = 0
        self._num_finished_passes = 1
        """The number of passes of the latest decision whose output has arrived."""
        self._overrun = 0
        """The most tokens beyond its known length for which a sequence holds the cache."""

    def add_request(self, request: Any) -> None:
        """Queue a request. One that only scores a text goes first, because the whole run waits for it."""
        super().add_request(request)
        if _role(request) == SCORE_ROLE and request in self.waiting:
            self.waiting.remove_request(request)
            self.waiting.prepend_request(request)

    def schedule(self, *args: Any, **kwargs: Any) -> Any:
        is_due = not self.running or self._num_scheduled_passes >= self._next_forecast
        if is_due and self.waiting and len(self.running) < self._num_slots:
            self._limit_running()
        num_reset = len(self.reset_preempted_req_ids)  # A weight update preempted these, not a full cache.
        output = super().schedule(*args, **kwargs)
        self._num_preempted += len(output.preempted_req_ids or ()) - num_reset
        self._usage = self.kv_cache_manager.usage
        self._num_scheduled_passes += 1
        return output

    def _limit_running(self) -> None:
        demands = [self._demand(one) for one in islice(chain(self.running, self.waiting), self._num_slots)]
        count = self._admission.count_fitting(demands, is_all=len(demands) == len(self.running) + len(self.waiting))
        is_limited = count < len(demands)
        self.max_num_active_reqs = count if is_limited else self._num_slots
        # Requests beyond the slots only replace finished ones, which also changes the forecast little.
        is_steady = is_limited or count == self._num_slots
        self._next_forecast = self._num_scheduled_passes + (FORECAST_PASSES if is_steady else 0)

    def _demand(self, request: Any) -> Demand:
        # Every request computes its prompt's last token, so it cannot share the block with that token.
        shared = request.block_hashes[: (request.num_prompt_tokens - 1) // self.hash_block_size]
        unshared = request.num_prompt_tokens - len(shared) * self.hash_block_size
        return Demand(_role(request), request.num_output_tokens, request.max_tokens, shared, unshared + self._overrun)

    def _free_request(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        if request.num_output_tokens:  # Aborted requests count too, because a stop string arrives as an abort.
            self._admission.record(_role(request), request.arrival_time, request.num_output_tokens)
        return super()._free_request(request, *args, **kwargs)

    def make_stats(self, *args: Any, **kwargs: Any) -> Any:
        """Report the cache's use after each decision, even without vLLM's statistics, which cost time per token."""
        stats = super().make_stats(*args, **kwargs) or SchedulerStats()
        stats.step_counter = self._num_finished_passes  # vLLM uses this field only with data parallelism.
        stats.kv_cache_usage = self._usage
        num_held_back = len(self.waiting) if self.max_num_active_reqs < self._num_slots else 0
        stats.num_skipped_waiting_reqs = num_held_back + self._num_paused
        stats.num_waiting_reqs = len(self.waiting) - num_held_back
        stats.num_preempted_reqs, self._num_preempted = self._num_preempted, 0
        return stats


class AsyncAdmittingScheduler(AdmittingScheduler, AsyncScheduler):
    """Admission control with vLLM's asynchronous scheduling, and with several passes for a batch that only decodes.

    See `multi_step.py` for the worker's part.
    """

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._max_extra_passes = 0 if any(self._find_obstacles()) else MAX_PASSES - 1
        self.num_lookahead_tokens += self._max_extra_passes  # vLLM reserves cache for these tokens.
        self._overrun = 2 * self._max_extra_passes  # Two decisions are in flight.
        self._usual_budget: int = self.max_num_scheduled_tokens

    def _find_obstacles(self) -> Obstacles:
        config = self.vllm_config
        parallel = config.parallel_config
        has_more_workers = parallel.world_size_across_dp > parallel.tensor_parallel_size
        return Obstacles(
            lacks_async_scheduling=False,
            has_recurrent_layers=self.has_mamba_layers,
            has_multimodal_positions=config.model_config.uses_mrope,
            has_drafts=bool(config.speculative_config),
            has_kv_connector=bool(config.kv_transfer_config),
            returns_routes=config.aux_output_config.enabled,
            has_other_parallelism=has_more_workers or parallel.decode_context_parallel_size > 1,
            has_only_piecewise_graphs=config.compilation_config.cudagraph_mode.name == "PIECEWISE",
            has_stop_strings=False,  # Each batch decides this.
        )

    def schedule(self, *args: Any, **kwargs: Any) -> Any:
        self._num_paused = self._count_paused()
        # vLLM serves the running sequences in their order of arrival, with one token of its budget each.
        num_served = len(self.running) - self._num_paused
        self.max_num_scheduled_tokens = num_served if self._num_paused else self._usual_budget
        output = super().schedule(*args, **kwargs)
        requests = [self.requests[name] for name in output.num_scheduled_tokens]
        only_decodes = not output.scheduled_new_reqs and output.total_num_scheduled_tokens == len(requests)
        num_extra = self._count_extra_passes(requests) if requests and only_decodes else 0
        for request in requests if num_extra else ():
            request.num_computed_tokens += num_extra
            request.num_in_flight_tokens += num_extra
            request.num_output_placeholders += num_extra
        self._num_scheduled_passes += num_extra
        setattr(output, EXTRA_PASSES, num_extra)
        return output

    def _count_paused(self) -> int:
        """Return how many of the newest sequences should skip this decision, because the cache cannot serve them all.

        Sequences that have just ended will soon free their blocks, so a short pause often saves a preemption.
        """
        reserved = 1 + self._max_extra_passes
        num_free = self.kv_cache_manager.block_pool.get_num_free_blocks()
        most_per_sequence = sum(math.ceil(reserved / layer.block_size) for layer in self._layers)
        has_room = num_free >= most_per_sequence * len(self.running)
        if reserved == 1 or has_room or any(one.is_prefill_chunk for one in self.running):
            return 0
        needed = accumulate(self._count_new_blocks(one, reserved) for one in self.running)
        num_paused = sum(total > num_free for total in needed)
        return num_paused if num_paused <= MAX_PAUSED_SHARE * len(self.running) else 0

    def _count_new_blocks(self, request: Any, more_tokens: int) -> int:
        tokens = request.num_computed_tokens + more_tokens
        pairs = zip(self._layers, self.kv_cache_manager.get_blocks(request.request_id).blocks, strict=True)
        return sum(max(0, math.ceil(tokens / layer.block_size) - len(held)) for layer, held in pairs)

    def _count_extra_passes(self, requests: list[Any]) -> int:
        if any(one.is_prefill_chunk or one.sampling_params.stop for one in requests):
            return 0
        context_left = self.max_model_len - 1 - max(one.num_computed_tokens for one in requests)
        wanted = max(one.num_prompt_tokens + one.max_tokens - 1 - one.num_computed_tokens for one in requests)
        return max(0, min(self._max_extra_passes, context_left, wanted))

    def update_from_output(self, scheduler_output: Any, model_runner_output: Any) -> Any:
        passes = self._num_finished_passes = 1 + getattr(scheduler_output, EXTRA_PASSES)
        if passes > 1:
            scheduler_output.num_scheduled_tokens = dict.fromkeys(scheduler_output.num_scheduled_tokens, passes)
        return super().update_from_output(scheduler_output, model_runner_output)


def _role(request: Any) -> str:
    return str((request.sampling_params.extra_args or {}).get(ROLE, ""))


def _layer_group(group: Any) -> LayerGroup:
    """Describe a vLLM cache group. A recurrent state counts as one block, whatever the sequence's length."""
    if issubclass(group.manager_cls, FullAttentionManager):
        return LayerGroup(group.block_size)
    params = group.manager_config.params
    window: Any = getattr(params, "sliding_window", None) or getattr(params, "attention_chunk_size", 1)
    return LayerGroup(group.block_size, window)
