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
