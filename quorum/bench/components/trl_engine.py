"""Gives TRL's colocated vLLM engine the settings and seeds of a Quorum run, and times its rollouts."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from quorum.configs.schema import RunConfig
from quorum.rollout.engines.vllm_options import DEVICE_DEFAULTS


class TrlEngine:
    """The vLLM engine that all of TRL's trainers in a process share. It starts with the first trainer."""

    def __init__(self, config: RunConfig, device: str, seeds: Sequence[int] = ()) -> None:
        """`seeds` has Quorum's seed for each prompt of one rollout. With them, both sides generate the same tokens."""
        rollout = config.rollout
        self._options = {"dtype": rollout.dtype, "max_model_len": config.max_model_len}
        if device == "cpu":
            cache_bytes = int(rollout.num_samplers * config.cluster.kv_cache_gib * 2**30)
            self._options |= DEVICE_DEFAULTS["cpu"] | {"kv_cache_memory_bytes": cache_bytes}
        self._options["max_num_seqs"] = rollout.prompts_per_step * rollout.completions_per_prompt
        self._seeds = [seed + index for seed in seeds for index in range(rollout.completions_per_prompt)]
        self._llm: Any = None
        self.rollout_seconds = 0.0
        """The duration of the latest rollout."""

    def install(self) -> None:
        """Make TRL use this engine."""
        from trl.generation import vllm_generation
        from trl.trainer import utils

        vllm_generation.LLM = self._get_llm
        # Without a GPU, TRL would also compute logits for prompts and padding, which makes a weaker baseline.
        utils._use_triton = lambda device: True

    def _get_llm(self, **arguments: Any) -> Any:
        from vllm import LLM

        if self._llm is None:
            self._llm = LLM(**arguments | self._options)
            self._llm.generate = self._generate
        return self._llm

    def _generate(self, prompts: Any, sampling_params: Any, **options: Any) -> Any:
        from vllm import LLM

        if self._seeds:
            sampling_params = [sampling_params.clone() for _ in prompts]
            for parameters, seed in zip(sampling_params, self._seeds, strict=True):
                parameters.seed = seed
        began = time.perf_counter()
        outputs = LLM.generate(self._llm, prompts, sampling_params, **options)
        self.rollout_seconds = time.perf_counter() - began
        return outputs
