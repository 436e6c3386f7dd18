"""Create the etcd client that the cluster file describes."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import DefaultTls
from yrnode.config.etcd_access import ACCEPTANCE, DANGER, INSTALL_COMMAND
from yrnode.config.etcd_security import creates_certificates
from yrnode.config.layout import list_etcd_endpoints
from yrnode.model.errors import UsageError
from yrnode.store.credentials import Credentials
from yrnode.store.etcd import Store

TIMEOUT_S = 2.0


def connect(
    cluster: Cluster,
    endpoints: Sequence[str] = (),
    *,
    timeout_s: float = TIMEOUT_S,
    credentials: Credentials | None = None,
) -> Store:
    """Create a client of the cluster's etcd, for all endpoints or the given ones.

    Without `credentials`, it reads their files, and raises UsageError.
    """
    urls = tuple(endpoints) or list_etcd_endpoints(cluster)
    credentials = credentials or load_credentials(cluster)
    if cluster.etcd.client == "etcd3":
        from yrnode.store.etcd3_client import GrpcTransport

        return Store(GrpcTransport(urls, timeout_s, credentials))
    from yrnode.store.http_transport import HttpTransport

    return Store(HttpTransport(urls, timeout_s, credentials))


def check_client_settings(cluster: Cluster) -> None:
    """Raise UsageError if `connect` would fail. Called before anything starts."""
    # The daemon creates its own certificates afterwards, and other users need not read them.
    without_tls = cluster.model_copy(update={"etcd": cluster.etcd.model_copy(update={"tls": None})})
    load_credentials(without_tls if creates_certificates(cluster) else cluster)
    if cluster.etcd.client == "etcd3":
        from yrnode.store.etcd3_client import import_etcd3

        import_etcd3()


def load_credentials(cluster: Cluster) -> Credentials:
    """Read the files of `etcd.tls` and `etcd.auth`. Raises UsageError with a line for each file that cannot be
    used."""
    tls = cluster.etcd.tls
    auth = cluster.etcd.auth
    problems: list[str] = []
    credentials = Credentials()
    if tls is not None:
        credentials = Credentials(tls.ca, tls.cert, tls.key)
        files = {"etcd.tls.ca": tls.ca, "etcd.tls.cert": tls.cert, "etcd.tls.key": tls.key}
        unreadable = {key: error for key, file in files.items() if file and (error := _find_read_error(file))}
        if tls.directory and tls.key and _is_key_of_other_user(tls.key):
            problems.append(f"etcd.tls: {tls.key}: Permission denied; use sudo")
        elif unreadable and isinstance(tls, DefaultTls):
            problems.append(describe_missing_certificates(cluster))
        elif tls.directory and unreadable:
            advice = "create the files with `yrnode certs` on one machine, and copy them as it prints"
            problems.append(f"etcd.tls: {next(iter(unreadable.values()))}; {advice}")
        elif unreadable:
            advice = "set it to the path of a PEM file that this user may read"
            problems += [f"{key}: {error}; {advice}" for key, error in unreadable.items()]
        elif error := _find_tls_problem(credentials):
            problems.append(error)
    if auth is not None:
        try:
            password = _read_password(auth.password_file)
            credentials = Credentials(credentials.ca, credentials.cert, credentials.key, auth.user, password)
        except ValueError as error:
            problems.append(f"etcd.auth.password_file: {error}")
    if problems:
        raise UsageError(*problems)
    return credentials


def describe_missing_certificates(cluster: Cluster, options: str = "") -> str:
    """Explain how a node gets the default certificates. `options`: further words for the command."""
    problem = f"etcd.tls: {cluster.etcd.tls and cluster.etcd.tls.directory} has no certificates for etcd"
    if creates_certificates(cluster):
        return f"{problem}; yrnode creates them when it starts"
    cure = f"run `{INSTALL_COMMAND}{options}` on one node only, always the same one"
    return f"{problem}, without which {DANGER}; {cure}; or {ACCEPTANCE}"


def _is_key_of_other_user(key: Path) -> bool:
    return os.path.exists(key) and not os.access(key, os.R_OK)


def _find_read_error(file: Path) -> str:
    try:
        with open(file, "rb"):
            return ""
    except OSError as e:
        return f"{file}: {e.strerror}"


def _find_tls_problem(own: Credentials) -> str:
    try:
        Credentials(own.ca).load_context()
    except OSError:
        return f"etcd.tls.ca: {own.ca} has no certificate; set it to the path of a PEM file with the CA's certificate"
    try:
        own.load_context()
    except OSError:
        problem = f"{own.cert} and {own.key} are not a certificate and its private key"
        return f"etcd.tls.cert: {problem}; use a matching pair of PEM files, and a key without a passphrase"
    return ""


def _read_password(file: Path) -> str:
    """Read the only line of a file. Raises ValueError."""
    try:
        # Editors end a file with a newline, which is no part of the password.
        password = file.read_text("utf-8").rstrip("\r\n")
    except OSError as e:
        raise ValueError(f"{file}: {e.strerror}; set it to the path of a file that this user may read") from None
    except UnicodeDecodeError:
        password = ""
    if not password or "\n" in password:
        raise ValueError(f"{file} must have one line of text; write the password into it and nothing else")
    return password
