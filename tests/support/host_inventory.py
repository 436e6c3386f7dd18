"""All that a deployment may change on a test host, for a comparison before and after."""

import os

from tests.support.pages import ROOT

_SCRIPT = """
deep="/etc /usr/lib/yrnode /usr/lib/systemd/system /var/lib/yrnode* /var/log /run/yrnode /srv /models /tmp /dev/shm"
find $deep -name __pycache__ -prune -o -printf '%p %M %u %l\\n'
find /usr/bin /usr/lib /usr/local/bin /var/lib /root -maxdepth 1 -printf '%p %M %u %l\\n'
find /etc /usr/lib/systemd/system /srv /models -type f -exec cksum {} + | awk '{print $3, $1}'
nft list ruleset | sed 's/^/nft /'
ip -o -4 address | awk '{print "address", $4}'
systemctl list-units --all --plain --no-legend 'yrnode*'
ps -eo comm= | grep -E 'yrnode|etcd|python|vllm|keepalived' | sed 's/^/process /'
[ ! -e /etc/containers/storage.conf ] || { podman ps --all --format 'container {{.Names}}'; podman images --all -q; }
"""
_LEFT_BY_USERADD = ("passwd-", "shadow-", "group-", "gshadow-", "subuid-", "subgid-", ".pwd.lock")
_IGNORED = (*(f"/etc/{name}" for name in _LEFT_BY_USERADD), "/etc/cni", "/dev/shm/libpod_lock", f"{ROOT}/")
"""A checkout may be in /tmp or /srv, and other tests write their caches there."""


def take_inventory(host):
    """Return lines for its files, users, units, nftables, addresses, processes, containers and images."""
    lines = host.run("sh", "-c", _SCRIPT).splitlines()
    return {line for line in lines if not line.startswith(_IGNORED) and not _is_in_own_home(line)}


def _is_in_own_home(line):
    """The host sees the home of this machine, where the real programs of other tests create directories."""
    return line.startswith("/root/") and os.path.lexists(line.split()[0])


def list_changes(host, before):
    """Return the first word of each line that differs, which is mostly a path."""
    changed = sorted(take_inventory(host) ^ before)
    print(*changed[:50], sep="\n")
    return {line.split()[0] for line in changed}
