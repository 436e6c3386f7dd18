#!/bin/sh
# Print the path of a Python that can run the demo and the tests, or one line that says what is missing.
# usage: find_python.sh PYTHON VERSION...
# Unless PYTHON is empty, only that one is tried. The versions are preferred in their order, and before any other.

# Prints the version and the path, or the problem. Any Python must be able to parse this, also 2.7.
PROBE='
import sys
version = "%d.%d" % sys.version_info[:2]
if sys.version_info < (3, 10):
    sys.exit("is Python " + version)
for module in ("venv", "ensurepip", "ssl", "ctypes", "sqlite3", "zlib"):
    try:
        __import__(module)
    except ImportError:
        package = " (on Debian: apt install python%s-venv)" % version
        sys.exit("lacks the module " + module + (package if module in ("venv", "ensurepip") else ""))
print(version + " " + sys.executable)
'
named=$1
shift
versions=$*
names=$(printf 'python%s ' "$@")
problem=
best=
best_place=$(($# + 1))

# Print the best Python if there is one, else the problem $1.
finish() {
    [ -z "$best" ] || { printf '%s\n' "$best" && exit 0; }
    printf '%s\n' "Python 3.10 or later is needed, but $1"
    exit 2
}

# Keep the Python $2, whose version is $1, if it is better than those before it. The first choice ends the search.
keep() {
    place=0
    for version in $versions; do
        [ "$version" != "$1" ] || break
        place=$((place + 1))
    done
    [ "$place" -lt "$best_place" ] && [ -x "$2" ] || return 0
    best=$2
    best_place=$place
    [ "$place" != 0 ] || finish
}

try() {
    [ -f "$1" ] && [ -x "$1" ] || return 0
    answer=$("$1" -E -s -c "$PROBE" 2>&1 </dev/null | tail -n 1)
    case $answer in
    3.*" /"*) keep "${answer%% *}" "${answer#* }" ;;
    "is Python "* | "lacks the module "*) problem=${problem:-"$1 $answer"} ;;
    esac
}

try_directories() {
    for name in $names; do
        for directory in "$@"; do try "$directory/$name"; done
    done
}

if [ -n "$named" ]; then
    try "$(command -v -- "$named")"
    finish "PYTHON=${problem:-"$named does not run"}"
fi

# Every directory is tried, because a shim of pyenv that does not work may hide a Python that does.
set -f
IFS=:
# shellcheck disable=SC2086
set -- $PATH
unset IFS
set +f
try_directories "$@"
for directory in "$@"; do
    try "$directory/python3"
    try "$directory/python"
done

# Installations that are not activated.
conda=${CONDA_EXE:-}
for root in "${CONDA_PREFIX:-}" "${conda%/*/*}" "${MAMBA_ROOT_PREFIX:-}" "$HOME"/*conda* "$HOME"/.conda \
    "$HOME"/miniforge* "$HOME"/*mamba* /opt/conda; do
    [ -z "$root" ] || try_directories "$root"/bin "$root"/envs/*/bin
done
try_directories "${PYENV_ROOT:-$HOME/.pyenv}"/versions/*/bin "$HOME"/.local/share/uv/python/*/bin /usr/local/python3*/bin

finish "${problem:-none was found}; install one, or name it: make PYTHON=PATH"
