#!/bin/sh
# Unpack etcd 3.5 of Debian 13 into DIR/usr/bin, unless it is there. It also runs on Debian 12.
# With SUITE, such as unstable, it takes whatever version that has.
# usage: debian_etcd.sh DIR [SUITE]      (needs Debian, whose mirror it uses, but no root)
set -eu
[ ! -x "$1/usr/bin/etcd" ] || exit 0
# A released suite stays with 3.5.
suite=${2:-trixie}
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
fail() { echo "cannot fetch Debian's etcd: $1" >&2; exit 1; }
{ command -v apt-get >/dev/null && [ -e "$keyring" ]; } || fail "this host is no Debian"
# shellcheck source=tests/tools/debian_apt.sh
. "$(dirname "$0")/debian_apt.sh"
mkdir -p "$1"
cd "$1"
work=$(mktemp -d "$PWD/download.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"

# shellcheck disable=SC2016
mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 'Component: main' | grep -m 1 -E '/debian(\.list)?/$') ||
    fail "apt's sources have no mirror of Debian"
echo "deb [signed-by=$keyring target=Packages] $mirror $suite main" >sources.list
suite_apt() { private_apt -o "Dir::Etc::SourceList=$PWD/sources.list" -o Dir::Etc::SourceParts=/dev/null "$@" >log 2>&1; }
{ suite_apt update --error-on=any && suite_apt download etcd-server etcd-client; } || fail "$(head -n 1 log)"
for package in *.deb; do dpkg -x "$package" .; done
usr/bin/etcd --version >log 2>&1 || fail "it does not run on this host: $(head -n 1 log)"
[ $# -gt 1 ] || grep -q '^etcd Version: 3\.5\.' log || fail "$suite has no 3.5, but $(head -n 1 log)"
mkdir -p ../usr/bin
# etcd is moved last, because it shows that the directory is complete.
mv usr/bin/etcd?* usr/bin/etcd ../usr/bin
