#!/bin/sh
# Unpack programs that tests use into DIR/usr, without installing or starting anything: Debian's etcd 3.4, prometheus
# with its promtool, rpm, shellcheck, bindfs, Redis, keepalived, nft, sshd, sudo and nginx.
# It needs no root. The next call tries again what could not be downloaded.
# usage: debian_parts.sh DIR      (does nothing where apt-get is missing: those tests then skip and say why)
set -eu
dir=$1
command -v apt-get >/dev/null && command -v dpkg >/dev/null || exit 0
# shellcheck source=tests/tools/debian_apt.sh
. "$(dirname "$0")/debian_apt.sh"
mkdir -p "$dir"
cd "$dir"
set --
for package in etcd-server prometheus shellcheck rpm rpm-common librpm9 librpmio9 librpmbuild9 librpmsign9 liblua5.3-0 libpopt0 bindfs libfuse2 \
    redis-server redis-tools libjemalloc2 liblzf1 libatomic1 \
    keepalived libglib2.0-0 libmnl0 libnftnl11 libnl-3-200 libnl-genl-3-200 libsnmp40 libpci3 libperl5.36 libsensors5 libwrap0 \
    nftables libnftables1 libedit2 libbsd0 libjansson4 libxtables12 openssh-server sudo nginx; do
    [ -e ".has-$package" ] || set -- "$@" "$package"
done
[ $# -gt 0 ] || exit 0
unpack_packages "$@"
missing=
for package; do [ -e ".has-$package" ] || missing="$missing $package"; done
[ -z "$missing" ] || echo "cannot download, so some tests will be skipped:$missing" >&2
mkdir -p usr/bin
[ ! -d lib ] || cp -a lib/. usr/lib
rm -rf etc lib usr/share var
# The daemon starts these two, without the variables of a test.
for program in keepalived nft; do
    [ -e "usr/sbin/$program" ] || continue
    printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$(echo "$PWD"/usr/lib/*-linux-gnu)" "$PWD/usr/sbin/$program" >"usr/bin/$program"
    chmod +x "usr/bin/$program"
done
