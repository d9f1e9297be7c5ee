#!/usr/bin/env bash
# Print the path of a given Python version with venv: `find_python.sh 3.14`. Exit with code 4 if there is none.
# A variable such as PYTHON314 overrides the search.
set -euo pipefail
version=$1
variable=PYTHON${version/./}

candidates() {
  if [[ -n ${!variable:-} ]]; then
    echo "${!variable}"
    return
  fi
  type -ap "python$version" || true
  # pyenv's shim works only for activated versions, so look at its other installed versions too.
  if command -v pyenv >/dev/null; then
    pyenv whence --path "python$version" 2>/dev/null || true
  fi
}

while read -r candidate; do
  if [[ $("$candidate" -c 'import ensurepip, sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) == "$version" ]]; then
    echo "$candidate"
    exit
  fi
done < <(candidates)
echo "No working Python $version with venv was found. Put python$version on PATH, or set $variable to its path." >&2
exit 4
