"""The policy model: sequence packing, attention, the output layer, GPU kernels and LoRA."""
