"""Find the certificate files of a node, and check that they can be used and when they expire."""

import calendar
import contextlib
import re
import ssl
import time
from pathlib import Path
from typing import Any

from yrnode.config.arguments import merge_rank_args
from yrnode.config.cluster import Cluster
from yrnode.config.layout import list_node_servers
from yrnode.config.relay import RelayTls
from yrnode.relay.protocol.tls import load_context

_CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----.+?-----END CERTIFICATE-----", re.DOTALL)
_PRIVATE_KEY = re.compile(r"-----BEGIN ([A-Z ]*PRIVATE KEY)-----.+?-----END \1-----", re.DOTALL)
# In DER, the validity is the first sequence of two times: UTCTime (13 bytes) or GeneralizedTime (15 bytes).
_TIME = rb"(?:\x17\x0d|\x18\x0f)"
_VALIDITY = re.compile(rb"\x30[\x1e-\x22]" + _TIME + rb"\d{12,14}Z" + _TIME + rb"(\d{12,14})Z")
_MAX_BYTES = 1 << 20


def list_certificate_files(cluster: Cluster, node: str) -> tuple[Path, ...]:
    """List the files of etcd, of the datasystem worker, and of this node's relay and `vllm serve`."""
    tls = cluster.etcd.tls
    files: list[Any] = [tls.ca, tls.cert] if tls else []
    files.append(cluster.datasystem.args.get("etcd_cert"))
    if relay := find_relay_tls(cluster, node):
        files.append(relay.cert)
    for server in list_node_servers(cluster, node):
        args = merge_rank_args(cluster.groups[server.group], node, server.first_rank)
        files += [args.get("ssl-certfile"), args.get("ssl-ca-certs")]
    return tuple(dict.fromkeys(Path(file) for file in files if file and isinstance(file, str | Path)))


def find_relay_tls(cluster: Cluster, node: str) -> RelayTls | None:
    return cluster.router.tls if cluster.router and node in cluster.router.all_nodes else None


def read_relay_certificate(cert: Path, key: Path) -> str:
    """Return the chain and its key as one text. Raises ValueError with one line if a server cannot use them."""
    try:
        chain = _read_pem(cert)
        private_key = _PRIVATE_KEY.search(_read_pem(key))
    except OSError as e:
        problem = f"cannot read {e.filename or 'its files'}: {e.strerror}"
        raise ValueError(f"router.relay.tls: {problem}; yrnode's user needs it on each node of a router") from None
    certificates = _CERTIFICATE.findall(chain)
    if not certificates or len(certificates) != chain.count("-----BEGIN CERTIFICATE"):
        raise ValueError(f"router.relay.tls.cert: {cert} has no complete certificate chain; use a PEM file")
    if private_key is None or "ENCRYPTED" in private_key[0]:
        raise ValueError(f"router.relay.tls.key: {key} has no usable key; use a PEM file without a passphrase")
    pem = "\n".join((private_key[0], *certificates, ""))
    try:
        load_context(pem)
    except ssl.SSLError as e:
        problem = f"{cert} cannot be used with {key} ({e.reason or 'damaged'})"
        order = ", with the server's certificate first and its issuers after it" if len(certificates) > 1 else ""
        raise ValueError(f"router.relay.tls: {problem}; use a certificate and its matching key{order}") from None
    return pem


def read_expiry(file: Path) -> float:
    """Return the Unix time when the first certificate of a PEM file expires. Raises OSError, or ValueError without
    one."""
    text = _read_pem(file)
    expiries = [_parse_expiry(ssl.PEM_cert_to_DER_cert(block)) for block in _CERTIFICATE.findall(text)]
    if not expiries:
        raise ValueError("no certificate in PEM format")
    return min(expiries)


def read_verified_addresses(ca: Path, cert: Path, key: Path, *, as_server: bool = False) -> list[str]:
    """Return the IP addresses in a certificate. Raises ssl.SSLCertVerificationError if the CA has not signed it for a
    client, or with `as_server` for a server.

    The only public function of Python for this is a TLS handshake. It needs no connection.
    """
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    verifier = client if as_server else server
    verifier.verify_mode = ssl.CERT_REQUIRED
    verifier.load_verify_locations(ca)
    for context in (client, server):
        context.load_cert_chain(cert, key, password=lambda: "")
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client_side, server_side) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    names: Any = ((client_side if as_server else server_side).getpeercert() or {}).get("subjectAltName", ())
    return [value for kind, value in names if kind == "IP Address"]


def _read_pem(file: Path) -> str:
    with file.open("rb") as stream:
        return stream.read(_MAX_BYTES).decode("ascii", "replace")


def _parse_expiry(der: bytes) -> float:
    found = _VALIDITY.search(der)
    if found is None:
        raise ValueError("no certificate in PEM format")
    digits = found[1].decode()
    if len(digits) == 12:
        # In RFC 5280, years with two digits are from 1950 to 2049.
        digits = ("20" if digits < "5" else "19") + digits
    return calendar.timegm(time.strptime(digits, "%Y%m%d%H%M%S"))
