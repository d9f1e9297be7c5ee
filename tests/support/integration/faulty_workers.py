"""vLLM workers that compute wrongly, or record their work. Select one with the option `worker_cls`."""

import os

from vllm.model_executor.layers.linear import LinearBase, RowParallelLinear
from vllm.v1.worker.cpu_worker import CPUWorker

from quorum.rollout.vllm_patches.multi_step import EXTRA_PASSES, MultiStepRunner


class StaleWorker(CPUWorker):
    """Keeps the first packed copy of each linear layer whose name ends with the variable STALE_LAYERS."""

    def load_model(self, **options):
        super().load_model(**options)
        for name, layer in self.model_runner.model.named_modules():
            if isinstance(layer, LinearBase) and name.endswith(os.environ["STALE_LAYERS"]):
                layer.quant_method.apply = lambda _, x, bias=None, first=layer.cpu_linear: first(x, bias=bias)


class SwappedWorker(CPUWorker):
    """Takes the other worker's shard of each row-parallel layer in a weight update."""

    def load_model(self, **options):
        super().load_model(**options)
        for layer in self.model_runner.model.modules():
            if isinstance(layer, RowParallelLinear):
                layer.tp_rank = layer.weight.tp_rank = 1 - layer.tp_rank


class DecisionCountingWorker(CPUWorker):
    """Appends the number of passes of each decision to the file that the variable DECISIONS_FILE names."""

    def execute_model(self, scheduler_output):
        if scheduler_output.total_num_scheduled_tokens:
            with open(os.environ["DECISIONS_FILE"], "a") as file:
                print(1 + getattr(scheduler_output, EXTRA_PASSES, 0), file=file)
        return super().execute_model(scheduler_output)


class StuckWorker(DecisionCountingWorker):
    """Repeats the scheduled pass in place of the extra ones."""

    def load_model(self, **options):
        super().load_model(**options)
        MultiStepRunner._advance_inputs = lambda runner: None
