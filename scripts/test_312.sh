#!/usr/bin/env bash
# Check the lock files. Then check that the base package installs from source on Python 3.12, and that its tests pass.
# Without Python 3.12, print a note and skip that part.
set -euo pipefail
cd "$(dirname "$0")/.."
.venv/bin/python scripts/lock.py --check
if ! python=$(scripts/find_python.sh 3.12); then
  echo "Skipped the tests of the base package, because Python 3.12 was not found."
  exit 0
fi
environment=.venv-312
[[ -x $environment/bin/python ]] || "$python" -m venv "$environment"
# Install the base package at the locked versions, and the test runner. Try uv first, because it is faster.
grep -v '^torch==' requirements/cpu.lock >"$environment/constraints.txt"
wanted=(--constraint "$environment/constraints.txt" . pytest pytest-timeout pytest-xdist hypothesis jsonschema pyyaml)
(source scripts/pip_settings.sh && .venv/bin/uv pip install --quiet --python "$environment/bin/python" \
  --index-strategy unsafe-best-match "${wanted[@]}") ||
  "$environment/bin/python" -m pip install -qq --disable-pip-version-check "${wanted[@]}"
"$environment/bin/python" -m pytest -q -n logical --maxprocesses 8 --import-mode=importlib \
  -m "not stack and not slow" \
  tests/unit/quorum tests/unit/configs tests/unit/data \
  tests/unit/voting/test_{extract,tally,election,rules,prompt_weights}.py tests/contracts/test_vote_rules.py
