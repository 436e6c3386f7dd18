"""Check that `logs`, `collect` and `verify` on other nodes can reach this one. Supervision does not depend on it."""

from __future__ import annotations

import ssl

from yrnode.config.certificates import read_verified_addresses
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_api_settings
from yrnode.config.ports import find_peer_port
from yrnode.programs.base.preflight.finding import Finding, PreflightContext

NAME = "peer API"
EFFECT = "logs, collect and verify on other nodes cannot reach this one"
X509_V_ERR_INVALID_PURPOSE = 26


def check_peer_api(context: PreflightContext) -> list[Finding]:
    return evaluate_peer_api(context.host.cluster, context.host.node)


def evaluate_peer_api(cluster: Cluster, node: str) -> list[Finding]:
    """Check that the node can serve its API to the other nodes.

    Other faults of the certificates have their own check.
    """
    tls = cluster.etcd.tls
    if tls is None or tls.cert is None or tls.key is None or cluster.has_one_node:
        return []
    address = cluster.nodes[node].address
    port = find_peer_port(cluster, node)
    if port is None:
        message = f"a component has port {get_api_settings(cluster, node).peer_port}, so {EFFECT}"
        return [Finding.warning(NAME, message, "", "set api.peer_port to a different port")]
    try:
        can_serve = address in read_verified_addresses(tls.ca, tls.cert, tls.key, as_server=True)
    except ssl.SSLCertVerificationError as e:
        if e.verify_code != X509_V_ERR_INVALID_PURPOSE:
            return []
        can_serve = False
    except (OSError, ValueError):
        return []
    if can_serve:
        return [Finding.ok(NAME, f"{address}:{port}, with the node's certificate")]
    needed = f"a certificate with IP:{address} in subjectAltName, and the uses serverAuth and clientAuth"
    advice = "with the CA of `yrnode certs`: run that again, and copy the files as it prints" if tls.directory else ""
    return [Finding.warning(NAME, f"{tls.cert} is not valid for a server on this node, so {EFFECT}", needed, advice)]
