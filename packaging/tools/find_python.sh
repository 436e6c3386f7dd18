#!/bin/sh
# Print the path of a Python that can run the demo and the tests, or one line that says what is missing.
# One that has the datasystem is preferred. With a later one, the demo and the tests run without the cache.
# usage: find_python.sh [PYTHON]      (with PYTHON, only that one is tried)

# Prints the path or the problem. Any Python must be able to parse this, also 2.7.
PROBE='
import sys
version = "Python %d.%d" % sys.version_info[:2]
if sys.version_info < (3, 10):
    sys.exit("is " + version)
for module in ("venv", "ensurepip", "ssl", "ctypes", "zlib"):
    try:
        __import__(module)
    except ImportError:
        package = " (on Debian: apt install python3.%d-venv)" % sys.version_info[1]
        sys.exit("lacks the module " + module + (package if module in ("venv", "ensurepip") else ""))
print(("later " if sys.version_info >= (3, 13) else "") + sys.executable)
'
NAMES='python3.11 python3.12 python3.10 python3.15 python3.14 python3.13'
problem=
later=

# Exits if the program is usable and has the datasystem. The first later Python and the first problem are kept.
try() {
    [ -f "$1" ] && [ -x "$1" ] || return 0
    answer=$("$1" -E -s -c "$PROBE" 2>&1 </dev/null | tail -n 1)
    case $answer in
    /*) if [ -x "$answer" ]; then printf '%s\n' "$answer" && exit 0; fi ;;
    "later /"*) later=${later:-${answer#later }} ;;
    "is Python "* | "lacks the module "*) problem=${problem:-"$1 $answer"} ;;
    esac
}

# Print the later Python if there is one, else the problem $1.
finish() {
    [ -z "$later" ] || { printf '%s\n' "$later" && exit 0; }
    printf '%s\n' "Python 3.10 or later is needed, but $1"
    exit 2
}

try_prefixes() {
    for name in $NAMES; do
        for prefix in "$@"; do try "$prefix/bin/$name"; done
    done
}

if [ -n "${1:-}" ]; then
    try "$(command -v -- "$1")"
    finish "PYTHON=${problem:-"$1 does not run"}"
fi

# Every directory is tried, because a shim of pyenv that does not work may hide a Python that does.
set -f
for name in $NAMES python3 python; do
    IFS=:
    for directory in $PATH; do try "$directory/$name"; done
done
set +f
unset IFS

# Installations that are not activated.
conda=${CONDA_EXE:-}
for root in "${CONDA_PREFIX:-}" "${conda%/*/*}" "${MAMBA_ROOT_PREFIX:-}" "$HOME"/*conda* "$HOME"/.conda \
    "$HOME"/miniforge* "$HOME"/*mamba* /opt/conda; do
    [ -z "$root" ] || try_prefixes "$root" "$root"/envs/*
done
try_prefixes "${PYENV_ROOT:-$HOME/.pyenv}"/versions/* "$HOME"/.local/share/uv/python/* /usr/local/python3*

finish "${problem:-none was found}; install one, or name it: make PYTHON=PATH"
