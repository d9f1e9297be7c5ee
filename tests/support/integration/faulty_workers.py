"""vLLM workers that receive the right weights and compute with wrong ones. Select one with the option `worker_cls`."""

import os

from vllm.model_executor.layers.linear import LinearBase, RowParallelLinear
from vllm.v1.worker.cpu_worker import CPUWorker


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
