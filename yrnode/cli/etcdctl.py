"""`yrnode etcdctl`: runs etcdctl with the address and the certificates of the cluster's etcd."""

from __future__ import annotations

import argparse
import os
import subprocess

from yrnode.cli.running_config import find_running_config
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_etcd_client_urls, list_etcd_endpoints, list_etcdctl_flags
from yrnode.config.programs import list_programs
from yrnode.model.errors import CommandFailed, UsageError
from yrnode.programs.base.spec.proxy_variables import bypass_proxies


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.usage = "%(prog)s [--config FILE] [--node NAME] ARGUMENT..."
    parser.set_defaults(passed_words=())
    parser.epilog = (
        "All other arguments go to etcdctl. It uses this node's member, or all members on a node without one. "
        "A flag that you give, such as --endpoints or --user, replaces that of yrnode."
    )


def run(args: argparse.Namespace) -> int:
    """Return the exit code of etcdctl."""
    if not args.passed_words:
        raise UsageError("yrnode etcdctl: a command is missing, such as: yrnode etcdctl endpoint status")
    running = find_running_config(args)
    cluster = running.current
    programs = list_programs("etcdctl")
    if not programs:
        raise UsageError("yrnode etcdctl: etcdctl is not in PATH; copy it there from etcd's release")
    key = cluster.etcd.tls.key if cluster.etcd.tls else None
    if key and key.exists() and not os.access(key, os.R_OK):
        raise CommandFailed(f"yrnode etcdctl: etcd is reached only with the key {key}; use sudo")
    given = {word.partition("=")[0] for word in args.passed_words}
    flags = list_etcdctl_flags(cluster, _choose_endpoints(cluster, running.location.node))
    own = [flag for flag in flags if flag.partition("=")[0] not in given]
    # etcdctl exits if a variable and a flag set the same.
    overridden = {f"ETCDCTL_{flag[2:].partition('=')[0].upper()}" for flag in flags}
    env = bypass_proxies(cluster, {name: value for name, value in os.environ.items() if name not in overridden})
    return subprocess.run([programs[0], *own, *args.passed_words], env=env, check=False).returncode


def _choose_endpoints(cluster: Cluster, node: str) -> tuple[str, ...]:
    """Prefer the node's own member, because `snapshot save` takes one, and `defrag` blocks each that it gets."""
    own = get_etcd_client_urls(cluster).get(node)
    return (own,) if own else list_etcd_endpoints(cluster)
