#!/usr/bin/env bash
# Resolve requirements/*.in into fully pinned lock files for Python 3.11, and check that they also resolve for 3.12. The
# script uses the package indexes from pip's configuration. `lock.sh --check` writes nothing.
set -euo pipefail
cd "$(dirname "$0")/.."
uv=.venv/bin/uv
[[ -x $uv ]] || { echo "lock: $uv is missing; run 'make setup' first" >&2; exit 4; }
source scripts/pip_settings.sh
options=(--python-platform x86_64-manylinux_2_35 --index-strategy unsafe-best-match --no-annotate --no-header --quiet
  --no-emit-index-url --no-emit-find-links)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# torch's CPU builds are on PyTorch's own index, which is used only if the configured indexes fail.
compile() {
  "$uv" pip compile "${options[@]}" "$@" 2>"$work/error" && return
  "$uv" pip compile "${options[@]}" --extra-index-url https://download.pytorch.org/whl/cpu "$@" && return
  cat "$work/error" >&2
  return 1
}

no_local_paths() {
  if grep -nE '@|file:|/' "$1"; then
    echo "lock: $1 contains a path or a URL (above); a lock file may contain only name==version" >&2
    return 1
  fi
}

check_312() {
  # Some indexes have no Python 3.12 build of torch for CPUs. Use the standard build, as scripts/setup_312.sh does.
  local standard
  standard="s/^torch==.*/$(grep '^torch==' requirements/gpu.lock)/"
  grep -v '^torch==' requirements/cpu.lock >"$work/constraints.txt"
  sed "$standard" requirements/cpu.in >"$work/cpu312.in"
  sed "$standard" requirements/overrides.txt >"$work/overrides.txt"
  compile "$work/cpu312.in" --constraint "$work/constraints.txt" --override "$work/overrides.txt" \
    --python-version 3.12 --only-binary :all: --no-binary deepspeed --no-binary cellpylib --no-binary zss \
    --output-file "$work/cpu312.lock" >/dev/null
  diff <(grep -vE '^(torch|nvidia-|cuda-)' "$work/cpu312.lock" | sort) <(grep -v '^torch==' requirements/cpu.lock | sort) ||
    { echo "lock: cpu.lock does not resolve to the same pins on Python 3.12 (above)" >&2; return 1; }
  echo "lock: cpu.lock resolves on Python 3.12 ($(wc -l <requirements/cpu.lock) pins)"
}

check_gpu() {
  local version
  for version in 3.11 3.12; do
    compile requirements/gpu.in --constraint requirements/gpu.lock --python-version $version \
      --output-file "$work/gpu-$version.lock" >/dev/null
    diff "$work/gpu-$version.lock" requirements/gpu.lock ||
      { echo "lock: gpu.lock does not resolve to the same pins on Python $version (above)" >&2; return 1; }
  done
  echo "lock: gpu.lock resolves on Python 3.11 and 3.12 ($(wc -l <requirements/gpu.lock) pins)"
}

if [[ ${1:-} == --check ]]; then
  no_local_paths requirements/cpu.lock
  no_local_paths requirements/gpu.lock
  check_312
  check_gpu
  exit
fi
compile requirements/cpu.in --override requirements/overrides.txt --python-version 3.11 --output-file "$work/cpu.lock" >/dev/null
no_local_paths "$work/cpu.lock"
cp "$work/cpu.lock" requirements/cpu.lock
compile requirements/gpu.in --python-version 3.11 --output-file "$work/gpu.lock" >/dev/null
no_local_paths "$work/gpu.lock"
cp "$work/gpu.lock" requirements/gpu.lock
check_312
check_gpu
