"""Send one request from the operator's machine to each URL that a deployment prints."""

from __future__ import annotations

import contextlib
import http.client
import ssl
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from urllib.parse import SplitResult, urlsplit

from yrnode.config import layout
from yrnode.config.cluster import Cluster
from yrnode.deploy.checks.network_results import format_firewall_command
from yrnode.deploy.hosts.fleet import MAX_PARALLEL
from yrnode.deploy.plan.deploy_run import DeployRun
from yrnode.model.text import sanitize_text, shorten_names

TIMEOUT_S = 5.0


def request_endpoints(run: DeployRun) -> None:
    urls = [endpoint["url"] for endpoint in run.status["traffic"]["endpoints"]]
    for warning in check_endpoints(run.hosts.cluster, urls):
        run.warnings.append(warning)
        run.hosts.report(f"warning: {warning}")


def check_endpoints(cluster: Cluster, urls: Sequence[str]) -> list[str]:
    """Request the health route of each URL from this machine, and return a warning for each problem.

    Nothing blocks, because the clients may be in another network than this machine.
    """
    # A Unix socket or a loopback address would lead to a program on this machine instead of the node.
    remote = [url for url in map(urlsplit, urls) if url.port and not layout.is_loopback(url.hostname or "")]
    with ThreadPoolExecutor(MAX_PARALLEL) as pool:
        return list(filter(None, pool.map(partial(_check_endpoint, cluster), remote)))


def _check_endpoint(cluster: Cluster, url: SplitResult) -> str:
    base = url.geturl().removesuffix("/v1")
    router = cluster.router
    path = f"{url.path.removesuffix('/v1')}/health"
    if router and base in (layout.get_router_url(cluster), *layout.list_router_urls(cluster).values()):
        path = layout.get_router_health(router)
    try:
        status = _request_status(url, path)
    except (ssl.SSLError, http.client.HTTPException) as e:
        return f"port {url.port} of {url.hostname} is open, but a request failed: {sanitize_text(e)}"
    except OSError as e:
        return _describe_unreachable(cluster, url, e.strerror or str(e))
    if status >= http.HTTPStatus.INTERNAL_SERVER_ERROR:
        return f"port {url.port} of {url.hostname} responds to {path} with status {status}; see yrnode status"
    if url.scheme in urllib.request.getproxies() and not urllib.request.proxy_bypass(url.netloc):
        return f"clients on this machine may use {url.scheme}_proxy for {base}; add {url.hostname} to no_proxy"
    return ""


def _request_status(url: SplitResult, path: str) -> int:
    """Send a GET request, and return the HTTP status.

    It has no API key, because behind a jump host the address may belong to another machine here.
    """
    connection = http.client.HTTPConnection(url.netloc, timeout=TIMEOUT_S)
    if url.scheme == "https":
        # The certificate may be for the name that clients use, and the request has no secret.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(url.netloc, timeout=TIMEOUT_S, context=context)
    with contextlib.closing(connection):
        connection.request("GET", path)
        with connection.getresponse() as response:
            return response.status


def _describe_unreachable(cluster: Cluster, url: SplitResult, reason: str) -> str:
    nodes = [name for name, node in cluster.nodes.items() if node.address == url.hostname]
    if cluster.router and cluster.router.address == url.hostname:
        nodes = list(cluster.router.all_nodes)
    command = format_firewall_command(f"--add-port={url.port}/tcp")
    return (
        f"this machine cannot reach port {url.port} of {url.hostname} ({reason}), which is expected behind a jump "
        "host or a proxy; if clients cannot either, open the port in the firewall; "
        f"with firewalld, run on {shorten_names(nodes) or 'that host'}: {command}"
    )
