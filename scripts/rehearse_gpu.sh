#!/usr/bin/env bash
# Run tests/gpu/rehearsal on a machine without a GPU, with a stub CUDA driver and the pinned CUDA packages in
# .venv-cuda (9 GB). It needs gcc and Python's headers.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/setup.sh cuda
driver=$PWD/.venv-cuda/driver
mkdir -p "$driver"
gcc -shared -fPIC -o "$driver/libcuda.so.1" tests/gpu/rehearsal/fake_driver.c
unset PYTHONDONTWRITEBYTECODE # Without cached bytecode, the CUDA packages take minutes to import.
LD_PRELOAD=$driver/libcuda.so.1 LD_LIBRARY_PATH=$driver PYTHONPATH=$PWD exec .venv-cuda/bin/python -m tests.gpu.rehearsal "$@"
