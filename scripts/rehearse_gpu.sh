#!/usr/bin/env bash
# Run tests/gpu/rehearsal on a machine without a GPU, with a stub CUDA driver and the pinned CUDA packages in
# .venv-rehearsal (Python 3.12, 9 GB). It needs gcc and an earlier `make setup`. PYTHON312 selects the interpreter.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/find_python312.sh
environment=.venv-rehearsal
[[ -n $python312 ]] || { echo "rehearse-gpu: no working python3.12 on PATH; set PYTHON312 to one" >&2; exit 4; }
stamp=$(sha256sum requirements/gpu.lock | cut -d' ' -f1)
if [[ $(cat $environment/stamp 2>/dev/null) != "$stamp" ]]; then
  echo "rehearse-gpu: installing the CUDA stack into $environment (2 to 5 minutes, 9 GB)"
  "$python312" -m venv --clear $environment
  $environment/bin/python scripts/install_stack.py cuda
  echo "$stamp" >$environment/stamp
fi
driver=$PWD/$environment/driver
mkdir -p "$driver"
gcc -shared -fPIC -o "$driver/libcuda.so.1" tests/gpu/rehearsal/fake_driver.c
unset PYTHONDONTWRITEBYTECODE # Without cached bytecode, the CUDA packages take minutes to import.
LD_PRELOAD=$driver/libcuda.so.1 LD_LIBRARY_PATH=$driver PYTHONPATH=$PWD exec $environment/bin/python -m tests.gpu.rehearsal "$@"
