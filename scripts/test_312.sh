#!/usr/bin/env bash
# Check on Python 3.12 that the base package installs from source, its tests pass and both locks resolve. If there is
# no Python 3.12, print a note and succeed.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/find_python312.sh
python=$python312
if [[ -z $python ]]; then
  echo "test-312: skipped, no working python3.12 with venv on PATH (set PYTHON312 to one)"
  exit 0
fi
environment=.venv-312
[[ -x $environment/bin/python ]] || "$python" -m venv "$environment"
# Install the base package at the locked versions, and the test runner. Try uv first, because it is faster.
grep -v '^torch==' requirements/cpu.lock >"$environment/constraints.txt"
wanted=(--constraint "$environment/constraints.txt" . pytest pytest-timeout pytest-xdist hypothesis jsonschema)
(source scripts/pip_settings.sh && .venv/bin/uv pip install --quiet --python "$environment/bin/python" \
  --index-strategy unsafe-best-match "${wanted[@]}") ||
  "$environment/bin/python" -m pip install -qq --disable-pip-version-check "${wanted[@]}"
"$environment/bin/python" -m pytest -q -n logical --maxprocesses 8 --import-mode=importlib \
  -m "not stack and not ci and not all and not gpu" \
  tests/unit/quorum tests/unit/configs tests/unit/data tests/unit/test_errors.py \
  tests/unit/voting/test_{extract,tally,election,rules,prompt_weights}.py tests/contracts/test_vote_rules.py
bash scripts/lock.sh --check
