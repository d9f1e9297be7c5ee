#!/usr/bin/env bash
# Create .venv with the pinned CPU dependencies and an editable install of Quorum. `setup.sh cuda` creates .venv-cuda
# with the GPU dependencies instead. An up-to-date environment is reused. No compiler is needed.
# PYTHON selects the interpreter. Without it, an existing environment keeps its own.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly PYTHONS=(3.11 3.12 3.13 3.14) WANTED_MEMORY_GIB=10
readonly SUPPORTED="Python ${PYTHONS[0]} to ${PYTHONS[-1]}"
stack=${1:-cpu}
if [[ $stack == cpu ]]; then
  readonly environment=.venv NEEDED_DISK_GIB=6
else
  readonly environment=.venv-$stack NEEDED_DISK_GIB=11
fi

fail() {
  echo "setup: $1" >&2
  echo "  fix: $2" >&2
  exit 4
}

version_of() { "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null; }

is_supported() { [[ " ${PYTHONS[*]} " == *" $(version_of "$1") "* ]]; }

find_python() {
  local candidate
  if [[ -n ${PYTHON:-} ]]; then
    is_supported "$PYTHON" || fail "PYTHON=$PYTHON is not a working $SUPPORTED" "set PYTHON to a supported interpreter, or unset it"
    command -v "$PYTHON"
    return
  fi
  for candidate in $environment/bin/python python3 "${PYTHONS[@]/#/python}"; do
    if is_supported "$candidate"; then
      command -v "$candidate"
      return
    fi
  done
  fail "no $SUPPORTED on PATH" "sudo apt-get install python3 python3-venv; if that Python is too old, get one from uv or conda, and set PYTHON to it"
}

check_machine() {
  local free_gib memory_gib
  free_gib=$(($(df --output=avail -k . | tail -1) / 1048576))
  ((free_gib >= NEEDED_DISK_GIB)) ||
    fail "$free_gib GiB free here, the installation needs $NEEDED_DISK_GIB" "free some disk space, or check out onto a larger disk"
  memory_gib=$(($(awk '/^MemTotal/ {print $2}' /proc/meminfo) / 1048576))
  ((memory_gib >= WANTED_MEMORY_GIB)) ||
    echo "setup: warning: $memory_gib GiB of memory; the demo's two samplers and two ranks need $WANTED_MEMORY_GIB GiB" >&2
}

create_environment() {
  "$1" -c 'import venv, ensurepip' 2>/dev/null ||
    fail "$1 cannot make virtual environments (its venv module is not installed)" "sudo apt-get install python$(version_of "$1")-venv"
  "$1" -m venv --clear $environment
}

python=$(find_python)
version=$("$python" --version)
stamp=$({ echo "$version"; cat requirements/*.lock pyproject.toml scripts/setup.sh quorum/host/stack_install.py; } | sha256sum | cut -d' ' -f1)
if [[ -x $environment/bin/python && $(cat $environment/quorum-setup-stamp 2>/dev/null) == "$stamp" ]]; then
  exit 0
fi
check_machine
echo "setup: installing the pinned $stack stack into $environment with $version (a few minutes)"
if [[ $($environment/bin/python --version 2>/dev/null) != "$version" ]]; then
  create_environment "$python"
fi
$environment/bin/python scripts/install_stack.py "$stack"
echo "$stamp" >$environment/quorum-setup-stamp
echo "setup: done after $SECONDS s; run $environment/bin/quorum doctor to check this machine"
