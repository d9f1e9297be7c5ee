# Source this file to set python312 to a Python 3.12 with venv, or to an empty string. PYTHON312 overrides the search.
python312=${PYTHON312:-}
python312_candidates() {
  type -ap python3.12 || true
  # pyenv's shim works only for activated versions, so look at its other installed versions too.
  if command -v pyenv >/dev/null; then
    pyenv whence python3.12 2>/dev/null | while read -r version; do echo "$(pyenv prefix "$version")/bin/python3.12"; done
  fi
}
if [[ -z $python312 ]]; then
  for candidate in $(python312_candidates); do
    if "$candidate" -c 'import venv, ensurepip' 2>/dev/null; then python312=$candidate && break; fi
  done
fi
