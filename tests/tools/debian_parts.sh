#!/bin/sh
# Unpack programs that tests use into DIR/usr, without installing or starting anything: Debian's etcd 3.4, prometheus
# with its promtool, rpm, shellcheck, bindfs, Redis, keepalived, nft, sshd and sudo.
# usage: debian_parts.sh DIR      (does nothing where apt-get is missing: those tests then skip and say why)
set -eu
dir=$1
command -v apt-get >/dev/null && command -v dpkg >/dev/null || exit 0
mkdir -p "$dir"
cd "$dir"
# Container images switch apt's cache off, and each call would then read all lists of packages again.
get() { apt-get -q -o Dir::Cache::pkgcache="$PWD/apt.bin" download "$1" >/dev/null 2>&1; }
for package in etcd-server prometheus shellcheck rpm rpm-common librpm9 librpmio9 librpmbuild9 librpmsign9 liblua5.3-0 libpopt0 bindfs libfuse2 \
    redis-server redis-tools libjemalloc2 liblzf1 libatomic1 \
    keepalived libglib2.0-0 libmnl0 libnftnl11 libnl-3-200 libnl-genl-3-200 libsnmp40 libpci3 libperl5.36 libsensors5 libwrap0 \
    nftables libnftables1 libedit2 libbsd0 libjansson4 libxtables12 openssh-server sudo; do
    [ ! -e ".tried-$package" ] || continue
    touch ".tried-$package"
    get "$package" || { apt-get -q update >/dev/null 2>&1 || true; get "$package"; } || { echo "cannot download $package" >&2; continue; }
    dpkg -x "$package"_*.deb . && rm -f "$package"_*.deb
done
[ ! -d lib ] || cp -a lib/. usr/lib
rm -rf apt.bin etc lib usr/share var
# The daemon starts these two, without the variables of a test.
for program in keepalived nft; do
    [ -e "usr/sbin/$program" ] || continue
    printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "$(echo "$PWD"/usr/lib/*-linux-gnu)" "$PWD/usr/sbin/$program" >"usr/bin/$program"
    chmod +x "usr/bin/$program"
done
