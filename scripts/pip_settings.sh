# Source this file to pass pip's configured package indexes to uv, which does not read pip's configuration. It needs
# .venv/bin/python with pip. UV_* variables that are already set are kept.
pip_setting() { .venv/bin/python -m pip config get "global.$1" 2>/dev/null | tr -s ' \n' "$2" | sed "s/$2\$//"; }
use_pips() {
  local value=${!1:-$(pip_setting "$2" "$3")}
  [[ -z $value ]] || export "$1=$value"
}
use_pips UV_INDEX_URL index-url ' '
use_pips UV_EXTRA_INDEX_URL extra-index-url ' '
use_pips UV_FIND_LINKS find-links ,
