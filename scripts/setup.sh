#!/usr/bin/env bash
# Create .venv with the pinned CPU dependencies and an editable install of Quorum. An up-to-date .venv is reused. It
# needs Python 3.11 or 3.12 with venv, but no compiler. PYTHON selects the interpreter.
set -euo pipefail
cd "$(dirname "$0")/.."
readonly NEEDED_DISK_GIB=6 WANTED_MEMORY_GIB=10

fail() {
  echo "setup: $1" >&2
  echo "  fix: $2" >&2
  exit 4
}

is_supported() { "$1" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info[:2] <= (3, 12))' 2>/dev/null; }

find_python() {
  local candidate
  if [[ -n ${PYTHON:-} ]]; then
    is_supported "$PYTHON" || fail "PYTHON=$PYTHON is not a working Python 3.11 or 3.12" "set PYTHON to a supported interpreter, or unset it"
    command -v "$PYTHON"
    return
  fi
  for candidate in python3.11 python3.12 python3; do
    if command -v "$candidate" >/dev/null && is_supported "$candidate"; then
      command -v "$candidate"
      return
    fi
  done
  fail "no Python 3.11 or 3.12 on PATH" "sudo apt-get install python3.11 python3.11-venv (Ubuntu 24.04: python3.12 python3.12-venv)"
}

check_machine() {
  local version free_gib memory_gib
  version=$("$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])')
  "$1" -c 'import venv, ensurepip' 2>/dev/null ||
    fail "$1 cannot make virtual environments (its venv module is not installed)" "sudo apt-get install python$version-venv"
  free_gib=$(($(df --output=avail -k . | tail -1) / 1048576))
  ((free_gib >= NEEDED_DISK_GIB)) ||
    fail "$free_gib GiB free here, the installation needs $NEEDED_DISK_GIB" "free some disk space, or check out onto a larger disk"
  memory_gib=$(($(awk '/^MemTotal/ {print $2}' /proc/meminfo) / 1048576))
  ((memory_gib >= WANTED_MEMORY_GIB)) ||
    echo "setup: warning: $memory_gib GiB of memory; the demo's two samplers and two ranks need $WANTED_MEMORY_GIB GiB" >&2
}

stamp_of() { { "$1" --version; cat requirements/cpu.lock pyproject.toml scripts/setup.sh quorum/stack_install.py; } | sha256sum | cut -d' ' -f1; }

python=$(find_python)
stamp=$(stamp_of "$python")
if [[ -x .venv/bin/python && $(cat .venv/quorum-setup-stamp 2>/dev/null) == "$stamp" ]]; then
  exit 0
fi
check_machine "$python"
echo "setup: installing the pinned stack into .venv with $("$python" --version) (1 to 3 minutes, 4 GB)"
if [[ ! -x .venv/bin/python || $(.venv/bin/python --version) != "$("$python" --version)" ]]; then
  "$python" -m venv --clear .venv
fi
.venv/bin/python scripts/install_stack.py cpu
.venv/bin/python -m pip install -qq --disable-pip-version-check --no-deps --no-build-isolation --editable .
echo "$stamp" >.venv/quorum-setup-stamp
echo "setup: done after $SECONDS s; run .venv/bin/quorum doctor to check this machine"
