"""Check that the certificates of this node belong to it, and when they expire."""

from __future__ import annotations

import os
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

from yrnode.config.certificates import (
    find_relay_tls,
    list_certificate_files,
    read_expiry,
    read_relay_certificate,
    read_verified_addresses,
)
from yrnode.config.cluster import Cluster
from yrnode.config.etcd_security import creates_certificates
from yrnode.config.layout import LOOPBACK, list_etcd_nodes
from yrnode.programs.base.preflight.finding import Finding, PreflightContext, Severity

NAME = "certificates"
DAY_S = 86400.0
MIN_DAYS = 30
X509_V_ERR_CERT_NOT_YET_VALID = 9
X509_V_ERR_CERT_HAS_EXPIRED = 10
RENEW_OWN = (
    "run `yrnode certs` on the machine that has `ca/ca.key` beside its cluster file, and copy the files as it prints"
)


def check_certificates(context: PreflightContext) -> list[Finding]:
    cluster = context.host.cluster
    node = context.host.node
    tls = cluster.etcd.tls
    own = {tls.ca, tls.cert} if tls is not None and tls.directory else set()
    found = []
    files = list(list_certificate_files(cluster, node))
    if tls and creates_certificates(cluster) and (cluster.has_one_node or not os.path.exists(tls.ca)):
        found.append(Finding.ok(NAME, "yrnode creates those of etcd when it starts, and they do not expire"))
        files = [file for file in files if file not in own]
    if relay := find_relay_tls(cluster, node):
        try:
            read_relay_certificate(relay.cert, relay.key)
        except ValueError as e:
            found.append(Finding.start_blocker(NAME, str(e)))
            files.remove(relay.cert)
    for file in files:
        advice = RENEW_OWN if file in own else "replace the file with a renewed certificate"
        try:
            found.append(evaluate_certificates(file, read_expiry(file), time.time(), advice))
        except (OSError, ValueError) as e:
            found.append(Finding.warning(NAME, f"{file} cannot be read: {e}", "", "specify the path of a PEM file"))
    found += find_foreign_certificates(cluster, node)
    return found or [Finding.not_applicable(NAME, "the cluster file has none")]


def find_foreign_certificates(cluster: Cluster, node: str) -> Iterator[Finding]:
    """Report the files in the directory of `etcd.tls` that belong to another CA or to another node."""
    tls = cluster.etcd.tls
    if tls is None or tls.directory is None or tls.cert is None or tls.key is None or cluster.etcd.external:
        return
    if cluster.has_own_certificates:
        return
    try:
        addresses = read_verified_addresses(tls.ca, tls.cert, tls.key)
    except ssl.SSLCertVerificationError as e:
        if e.verify_code == X509_V_ERR_CERT_NOT_YET_VALID:
            now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
            message = f"{tls.cert} or {tls.ca.name} is not valid yet: this node's clock shows {now}"
            advice = "correct the clock; if it is right, correct that of the machine that ran `yrnode certs`"
            yield Finding.blocker(NAME, message, "", f"{advice}, and run that again")
        elif e.verify_code != X509_V_ERR_CERT_HAS_EXPIRED:
            message = f"{tls.cert} was not signed by {tls.ca.name}: {e.verify_message}"
            yield Finding.blocker(NAME, message, "", f"copy all three files of {node} again")
        return
    except (OSError, ValueError):
        # Reported as files that cannot be read.
        return
    address = cluster.nodes[node].address
    if node in list_etcd_nodes(cluster) and address not in addresses:
        others = [other for other in addresses if other != LOOPBACK] or ["no address"]
        message = f"{tls.cert} is for {', '.join(others)}, not for this node ({address})"
        advice = f"copy the files of {node}; if it is new or its address has changed, {RENEW_OWN}"
        yield Finding.blocker(NAME, message, "", advice)


def evaluate_certificates(file: Path, expiry: float, now: float, advice: str) -> Finding:
    """Report whether a certificate has expired, or will soon. `expiry` and `now` are wall seconds."""
    date = time.strftime("%Y-%m-%d", time.gmtime(expiry))
    days = (expiry - now) / DAY_S
    if days <= 0:
        return Finding(
            NAME, Severity.BLOCKER, f"{file} expired on {date}", "a valid certificate", advice, is_expiring=True
        )
    if days < MIN_DAYS:
        message = f"{file} expires on {date}, in {days:.0f} {'day' if round(days) == 1 else 'days'}"
        return Finding(NAME, Severity.WARNING, message, f"more than {MIN_DAYS} days", advice, is_expiring=True)
    return Finding.ok(NAME, f"{file} is valid until {date}")
