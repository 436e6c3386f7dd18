#!/bin/sh
# Build systemd-python into DIR, unless it is there. Only the tests that name DIR get it.
# usage: systemd_python.sh DIR PYTHON      (needs a compiler and pkg-config, and libsystemd's headers or Debian)
set -eu
[ ! -d "$1/systemd" ] || exit 0
# shellcheck source=tests/tools/debian_apt.sh
. "$(dirname "$0")/debian_apt.sh"
if ! pkg-config --exists libsystemd; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    (cd "$work" && unpack_packages libsystemd-dev libsystemd0)
    libraries=$(echo "$work"/usr/lib/*-linux-gnu)
    export PKG_CONFIG_PATH="$libraries/pkgconfig" LIBRARY_PATH="$libraries" CPATH="$work/usr/include"
fi
"$2" -m pip install -q --disable-pip-version-check --target "$1" systemd-python==235
