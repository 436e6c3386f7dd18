# shellcheck shell=sh
# Functions that download Debian's packages into the current directory. They need no root, and install nothing.

# apt-get with its cache in ./apt. It gives up soon without a network.
quiet_apt() {
    mkdir -p apt/lists/partial
    apt-get -qq -o "Dir::Cache=$PWD/apt" -o Dir::Cache::pkgcache=packages.bin -o "APT::Sandbox::User=$(id -un)" \
        -o Acquire::Retries=0 -o Acquire::http::Timeout=15 -o Acquire::Languages=none "$@"
}

# The same with lists of its own, which an ordinary user can update.
private_apt() { quiet_apt -o "Dir::State::Lists=$PWD/apt/lists" "$@"; }

# Unpack the named packages of this host's release. One that cannot be downloaded does not hold up the others.
# Each one that was unpacked leaves a file .has-NAME.
unpack_packages() {
    # The host's lists may be missing or outdated.
    if ! quiet_apt download "$@" && private_apt update && ! private_apt download "$@"; then
        for package; do private_apt download "$package" || true; done
    fi >/dev/null 2>&1
    for file in *.deb; do
        if [ -e "$file" ] && dpkg -x "$file" .; then touch ".has-${file%%_*}"; fi
    done
    rm -rf apt ./*.deb
}
