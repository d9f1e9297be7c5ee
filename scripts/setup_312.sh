#!/usr/bin/env bash
# Install the pinned CPU stack and Quorum on Python 3.12, into .venv-312-stack. An up-to-date environment is reused.
# Exit with code 4 if there is no Python 3.12. PYTHON312 selects the interpreter.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/find_python312.sh
[[ -n $python312 ]] || { echo "setup-312: no working python3.12 on PATH; set PYTHON312 to one" >&2; exit 4; }
source scripts/pip_settings.sh
environment=.venv-312-stack

install() { .venv/bin/uv pip install --quiet --python $environment/bin/python --index-strategy unsafe-best-match "$@"; }

stamp=$(cat requirements/{cpu,gpu}.lock scripts/setup_312.sh | sha256sum)
if [[ $(cat $environment/stamp 2>/dev/null) != "$stamp" ]]; then
  echo "setup-312: installing the pinned stack into $environment (2 to 5 minutes, 8 GB)"
  "$python312" -m venv --clear --without-pip $environment
  sources=$(grep '^[^#]' requirements/sdists.txt | paste -sd '|')
  # Test the torch version that vLLM pins and GPU machines use. Its standard build also runs on CPUs.
  install "$(grep '^torch==' requirements/gpu.lock)"
  grep -vE "^(torch|triton|pycosat|$sources)==" requirements/cpu.lock | install --no-deps --requirement -
  grep -E "^($sources)==" requirements/cpu.lock |
    DS_BUILD_OPS=0 CUDA_VISIBLE_DEVICES='' install --no-deps --no-build-isolation --requirement -
  echo "$stamp" >$environment/stamp
fi
install --no-deps --no-build-isolation --editable .
