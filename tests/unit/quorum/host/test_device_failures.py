"""Tests which errors count as device failures. The messages are those of torch, vLLM, NCCL and Ray."""

import pickle

import pytest

from quorum.errors import FailureKind, RankFailure
from quorum.host.device_failures import classify, find_crash


@pytest.mark.parametrize(
    "message",
    [
        "AcceleratorError: CUDA error: an illegal memory access was encountered",
        "RuntimeError: CUBLAS_STATUS_EXECUTION_FAILED when calling cublasGemmEx",
        "RuntimeError: Expected all tensors to be on the same device, but found cuda:0 and cpu",
        "RuntimeError: FlashAttention only supports Ampere GPUs or newer.",
        "torch._inductor.exc.InductorError: CalledProcessError: Command '['/usr/bin/gcc']' returned 1.",
        "DistBackendError: NCCL error in: /pytorch/ProcessGroupNCCL.cpp:3356, unhandled system error",
        "RuntimeError: failed to launch triton_poi_fused_0",
        "torch._dynamo.exc.Unsupported: call_function",
        "ValueError: No available memory for the cache blocks.",
    ],
)
def test_errors_that_name_the_gpu_stack_are_device_failures(message):
    assert classify(message) is FailureKind.DEVICE


@pytest.mark.parametrize(
    "message",
    [
        "ModuleNotFoundError: No module named 'my_rewards'",
        "ModuleNotFoundError: No module named 'dynamodb_tools'",
        "ModuleNotFoundError: No module named 'tritonclient'",
        "KeyError: 'inductor_sizes'",
        "DistBackendError: NCCL error: unhandled system error\nLast error:\nsocketStartConnect: No route to host",
        "RuntimeError: NCCL WARN Bootstrap : no socket interface found",
        "OSError: /models/triton-7b/cuda does not appear to have a file named config.json",
        "ValidationError: 1 validation error for CompilationConfig: unknown CUDA graph mode",
        "ValueError: To serve one request, 2 GiB KV cache is needed. Try increasing `gpu_memory_utilization`.",
        "RuntimeError: DefaultCPUAllocator: can't allocate memory",
        "DistBackendError: NCCL error in: x.cpp:3356, remote process exited or there was a network error",
        "RuntimeError: Connection closed by peer [127.0.0.1]:4242",
        "The actor died unexpectedly before finishing this task.",
    ],
)
def test_errors_of_configuration_data_and_killed_processes_are_not(message):
    assert classify(message) is FailureKind.OTHER


@pytest.mark.parametrize(
    ("frames", "expected"),
    [
        (["quorum/learner/update.py in run", "triton/runtime/jit.py in run"], True),
        (["deepspeed/runtime/zero/stage3.py in reduce_ready_partitions"], True),
        (["deepspeed/runtime/zero/stage3.py in __init__"], False),
        (["deepspeed/runtime/zero/stage3.py in _rigid_load_state_dict"], False),
        (["torch/_dynamo/eval_frame.py in call", "my_losses.py in loss"], False),
    ],
)
def test_only_the_innermost_frame_of_a_traceback_counts(frames, expected):
    lines = ['File "/env/{}", line 3, in {}'.format(*frame.split(" in ")) for frame in frames]
    assert (classify("AssertionError: no", "\n".join(lines)) is FailureKind.DEVICE) == expected


@pytest.mark.parametrize(
    "message",
    [
        "ValueError: Free memory on device cuda:0 (9/80 GiB) on startup is less than desired GPU memory utilization",
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB",
        "RuntimeError: CUDA Error: invalid argument at cumem_allocator.cpp:145",
    ],
)
def test_errors_of_gpu_memory_have_their_own_kind(message):
    assert classify(message) is FailureKind.ENGINE_MEMORY


def test_a_crash_is_found_but_a_termination_is_not():
    assert find_crash("*** SIGSEGV received at time=1 on cpu 0 ***") == "SIGSEGV received"
    assert find_crash("*** SIGTERM received at time=1 on cpu 0 ***") is None


def test_the_mark_survives_the_way_from_a_worker_to_the_driver():
    assert pickle.loads(pickle.dumps(RankFailure("x").of_kind(FailureKind.DEVICE))).kind is FailureKind.DEVICE
    assert RankFailure("x").kind is FailureKind.OTHER
