"""The `etcd` part of the cluster file."""

import re
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BeforeValidator, Field, ValidationInfo

from yrnode.config.fields import FilePath, Flags, Model, Name, Port, Seq, User, resolve_path
from yrnode.model.revision import Effect

CERTS_DIR = Path("/etc/yrnode/certs")
"""The directory in the example files and the documentation."""
# Names of the files if `etcd.tls` is a directory.
CA = "ca.crt"
CERT = "node.crt"
KEY = "node.key"
CERTIFICATE_DNS_NAME = "localhost"
"""The DNS name in the certificates of all nodes that `yrnode certs` creates."""
AUTHORITY_NAME = "yrnode CA"
"""The common name of each CA that yrnode creates."""

_ENDPOINT = re.compile(r"https?://([^/\s@:]+|\[[0-9a-fA-F:]+\]):([0-9]{1,5})")


def _check_endpoint(value: str) -> str:
    match = _ENDPOINT.fullmatch(value)
    if not match or not 1 <= int(match[2]) <= 65535:
        raise ValueError(f'"{value}" is not an endpoint; use one such as http://10.0.0.9:2379')
    return value


class Tls(Model):
    """TLS of etcd: a directory such as `/etc/yrnode/certs` with the files `ca.crt`, `node.crt` and `node.key`, which
    `yrnode certs` creates for each node, or these keys for other PEM files. etcd on nodes of this cluster accepts
    only clients and peers with a certificate of this CA."""

    ca: FilePath
    """The certificate of the CA that signed the others. Clients and members of etcd trust only this CA."""
    cert: FilePath | None = None
    """Certificate of this node, for etcd and yrnode, and for the worker unless `datasystem.args` has `etcd_cert`. On
    a node with etcd, it needs the node's address in subjectAltName, and the uses serverAuth and clientAuth: otherwise
    etcd's gateway rejects every request. With `auth`, it must not have a CN. With several members, their certificates
    need one common name, which is also the worker's `etcd_target_name_override` in `datasystem.args`."""
    key: FilePath | None = None
    """Its private key, without a passphrase."""

    @property
    def directory(self) -> Path | None:
        """The directory, if the cluster file has one instead of three files."""
        parent = self.ca.parent
        return parent if (self.ca, self.cert, self.key) == (parent / CA, parent / CERT, parent / KEY) else None


class DefaultTls(Tls):
    """The certificates of a secured cluster whose file names none."""


def _expand_directory(value: Any, info: ValidationInfo) -> Any:
    """Replace a directory by the three files in it."""
    if not isinstance(value, str) or not value:
        return value
    directory = Path(resolve_path(value, info))
    return {"ca": directory / CA, "cert": directory / CERT, "key": directory / KEY}


_TlsOrDirectory = Annotated[Tls, BeforeValidator(_expand_directory, json_schema_input_type=FilePath | Tls)]


class Auth(Model):
    """The user of etcd for yrnode. Create users and roles, and enable authentication, with etcdctl.

    The user needs the permission readwrite for the prefixes `/yrnode/` and `/datasystem/` (with `cluster_name`:
    `/NAME/datasystem/` and `/datasystem/NAME/`). If etcd runs on 3 or 5 nodes, it needs the role root, because yrnode
    replaces their members. Without that role, etcd 3.5.28 to 3.5.31 and 3.6.0 to 3.6.11 hide their size and alarms.
    Before datasystem 0.10, the worker logs in with the CN of a certificate: `etcd_cert` and `etcd_key` in
    `datasystem.args`.
    """

    user: str = Field(min_length=1)
    """The name of the user."""
    password_file: FilePath
    """A file that has only the password, on one line. Only the user that runs yrnode should be able to read it."""


class Etcd(Model):
    """etcd on nodes of this cluster, or an external etcd."""

    nodes: Annotated[Seq[Name], Effect.NOW] = ()
    """1, 3 or 5 nodes that run etcd. The first node of the file when left out. 3 nodes tolerate the loss of one."""
    external: Annotated[Seq[Annotated[str, AfterValidator(_check_endpoint)]], Effect.CLUSTER_STOP] = ()
    """Endpoints of an etcd that yrnode does not start."""
    client_port: Annotated[Port, Effect.CLUSTER_STOP] = 2379
    """Port for clients."""
    peer_port: Annotated[Port, Effect.CLUSTER_STOP] = 2380
    """Port between members."""
    data_dir: Annotated[FilePath | None, Effect.CLUSTER_STOP] = None
    """etcd's data directory. `etcd` in `state_dir` when left out."""
    tls: Annotated[_TlsOrDirectory | None, Effect.CLUSTER_STOP] = None
    """Certificates: the directory of `yrnode certs`, or PEM files. When left out: `certs` beside this file, or for a
    single node in its `state_dir`. There are none with `external` or `network.trusted`, and in a cluster from yrnode
    0.6.0 or earlier until `yrnode deploy --secure`. Then every host that reaches etcd can run programs as root."""
    auth: Annotated[Auth | None, Effect.CLUSTER_STOP] = None
    """User and password. None when left out."""
    client: Annotated[Literal["gateway", "etcd3"], Effect.CLUSTER_STOP] = "gateway"
    """gateway: the JSON gateway of etcd. etcd3: gRPC with the package etcd3 (extra `etcd3`), for an external etcd
    whose gateway is disabled. yrnode always uses the gateway to replace members on its own nodes."""
    user: Annotated[User | None, Effect.CLUSTER_STOP] = None
    """The user that etcd runs as. When left out: `yrnode-etcd` if that user exists and yrnode runs as root and
    can switch to it, otherwise the user that runs yrnode."""
    args: Flags = Field(default={})
    """More flags of etcd, such as quota-backend-bytes. They override yrnode's defaults; those that it must
    control are refused. Without `tls`, etcd rejects HTTP requests whose Host is neither its own address nor
    localhost; `host-whitelist` allows others."""

    @property
    def is_protected(self) -> bool:
        """Whether etcd asks its clients for a certificate or a user."""
        return self.auth is not None or (self.tls is not None and self.tls.cert is not None)
