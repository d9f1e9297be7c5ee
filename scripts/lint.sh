#!/usr/bin/env bash
# Check lint rules, formatting, types and spelling, then list the checks that failed.
set -uo pipefail
cd "$(dirname "$0")/.."
bin=.venv/bin
code=(quorum configs data rollout voting learner orchestration tests scripts examples)
failed=()

check() {
  local name=$1 start=$SECONDS
  shift
  echo "== $name"
  "$@" || failed+=("$name")
  echo "   $((SECONDS - start)) s"
}

check "ruff check" "$bin/ruff" check "${code[@]}"
check "ruff format" "$bin/ruff" format --check "${code[@]}"
check "mypy --strict" "$bin/mypy"
check "codespell" "$bin/codespell" "${code[@]}" docs README.md ARCHITECTURE.md CHANGELOG.md CONTRIBUTING.md
if ((${#failed[@]})); then
  printf 'lint: failed: %s\n' "${failed[@]}" >&2
  exit 1
fi
