"""Check that this host can install the port filter, and warn of inner ports that have none."""

from __future__ import annotations

import os
from dataclasses import replace

from yrnode.config import port_filter
from yrnode.config.paths import PORT_FILTER_FILE
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.filter_rules import FilterRules, Nft

NAME = "port filter"


def check_installation(context: PreflightContext) -> list[Finding]:
    """Let the kernel test the rules. A node that has had the filter keeps starting without it."""
    host = context.host
    if not port_filter.has_filter(host.cluster):
        return []
    nft = Nft.find(host.cluster, host.caller_env)
    rules = FilterRules(host.cluster.cluster, host.node, hosts=frozenset(), open_ports=frozenset({1}))
    if not (error := nft.load_rules(rules, only_test=True)):
        return [Finding.ok(NAME, "the kernel accepts its rules")]
    found = Finding.start_blocker(NAME, f"the port filter cannot be installed: {error}", advice=advise_on_error(nft))
    found = replace(found, component=NAME)
    if not nft.is_installed:
        found = replace(found, missing_key="bin.nft", was_searched="/" not in host.cluster.bin.nft[0])
    if os.path.lexists(host.directories.state_dir / PORT_FILTER_FILE):
        return [found.as_warning("only a warning, because this node has had the filter")]
    return [found]


def advise_on_error(nft: Nft) -> str:
    needs = "run yrnode as root with CAP_NET_ADMIN and CAP_SYS_PTRACE, on a kernel with nf_tables"
    cure = needs if nft.is_installed else "install the package nftables"
    return f"{cure}, or set network.filter to false if a firewall already blocks other hosts"


def check_inner_ports(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    if port_filter.has_filter(cluster):
        # The daemon may run as root although this command does not.
        untested = Finding.not_applicable(NAME, "only root can install and test it")
        return check_installation(context) if os.geteuid() == 0 else [untested]
    if port_filter.is_left_unfiltered(cluster):
        return [Finding.warning(NAME, port_filter.OPEN_PORTS, advice=f"to close them: {port_filter.FILTER_COMMAND}")]
    if cluster.network.trusted or not port_filter.listens_beyond_loopback(cluster):
        return []
    return [Finding.not_applicable(NAME, "network.filter is false, so a firewall must close the inner ports")]
