"""`make rehearse-gpu`: run the GPU code path on a machine without a GPU.

torch's fake tensors have a device, dtype and shape but no data. With them, the GPU code of Quorum and DeepSpeed runs,
and FLOPs and memory can be counted. Anything that needs real values, kernels or a second process is not tested.
"""
