#!/bin/sh
# Unpack Debian's Docker and containerd with their units into DIR. Only test hosts install and start them.
# usage: debian_docker.sh DIR      (does nothing where apt-get is missing: those tests then skip and say why)
set -eu
[ ! -e "$1/.has-docker.io" ] || [ ! -e "$1/.has-containerd" ] || exit 0
command -v apt-get >/dev/null && command -v dpkg >/dev/null || exit 0
# shellcheck source=tests/tools/debian_apt.sh
. "$(dirname "$0")/debian_apt.sh"
mkdir -p "$1"
cd "$1"
unpack_packages docker.io containerd
rm -rf usr/share
