#!/bin/sh
# Unpack the etcd of Debian's unstable suite into DIR/usr/bin. Nothing is installed, and apt's own lists do not change.
# usage: debian_etcd.sh DIR      (needs Debian, whose mirror it uses)
set -eu
mkdir -p "$1/apt/lists/partial" "$1/apt/parts"
cd "$1"
# shellcheck disable=SC2016
find_mirror() { apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | head -n 1; }
[ -n "$(find_mirror)" ] || apt-get -q update >/dev/null
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(find_mirror) unstable main" >apt/sources.list
set -- -q -o "Dir::Etc::SourceList=$PWD/apt/sources.list" -o "Dir::Etc::SourceParts=$PWD/apt/parts" \
    -o "Dir::State::Lists=$PWD/apt/lists" -o "Dir::Cache=$PWD/apt" -o APT::Sandbox::User=root
apt-get "$@" update >/dev/null
apt-get "$@" download etcd-server etcd-client >/dev/null
for package in *.deb; do dpkg -x "$package" .; done
rm -rf apt ./*.deb
