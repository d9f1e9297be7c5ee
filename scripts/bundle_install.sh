#!/usr/bin/env bash
# Join, verify and unpack the bundle next to this script: `bash install.sh [FOLDER]`. No network or root is needed.
# `bash install.sh --check FOLDER` only verifies and unpacks into FOLDER/site, and works on any machine.
# python3 must be Python 3.12. Bundled packages take precedence over installed packages of the same name.
# FOLDER is replaced completely. The script refuses a non-empty folder that it did not create.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
check=
[[ ${1:-} != --check ]] || { check=1; shift; }
target=${1:-$HOME/.local/share/quorum-gpu}
[[ $target == /* ]] || target=$PWD/$target
target=${target%/}
marker=.quorum-gpu-bundle
python=${PYTHON:-python3}
refuse_foreign() {
  [[ -e $1 ]] || return 0
  [[ -d $1 && (-f $1/$marker || -z $(ls -A "$1")) ]] ||
    { echo "install: $1 exists and was not made by this script; move it away, or name another FOLDER" >&2; exit 4; }
}
[[ -n $check ]] || { refuse_foreign "$target"; refuse_foreign "$target.new"; }
[[ -n $check ]] || "$python" - <<'PY' || exit 4
import sys
if sys.version_info[:2] != (3, 12):
    sys.exit(f"install: python3 is {sys.version.split()[0]}, but the bundle is for 3.12. Set PYTHON to a Python 3.12.")
PY
cd "$here"
echo "install: verifying $(ls quorum-gpu.part* | wc -l) parts"
grep ' quorum-gpu.part' quorum-gpu.sha256 | sha256sum --check --quiet ||
  { echo "install: a part is missing or damaged (above); copy it again" >&2; exit 4; }
whole=$(awk '$2 == "quorum-gpu.tar.xz" {print $1}' quorum-gpu.sha256)
[[ $(cat quorum-gpu.part* | sha256sum | cut -d' ' -f1) == "$whole" ]] ||
  { echo "install: the joined parts differ from what was packed; is a part of another bundle here?" >&2; exit 4; }
if [[ -n $check ]]; then
  mkdir -p "$target/site"
  cat quorum-gpu.part* | tar -xJ -C "$target/site"
  echo "install: verified; unpacked into $target/site, nothing installed"
  exit 0
fi
rm -rf "$target.new" && mkdir -p "$target.new" && touch "$target.new/$marker"
cat quorum-gpu.part* | tar -xJ -C "$target.new"
rm -rf "$target" && mv "$target.new" "$target"
echo "install: done; now run: export PYTHONPATH=$target"
export PYTHONPATH=$target${PYTHONPATH:+:$PYTHONPATH}
"$python" -m quorum doctor || echo "install: the doctor found something missing (above)" >&2
