"""Create the certificates of yrnode's own etcd with the `openssl` program: a CA, and certificates for the nodes."""

from __future__ import annotations

import secrets
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from yrnode.config.etcd import CA, CERT, CERTIFICATE_DNS_NAME, KEY
from yrnode.model.errors import UsageError
from yrnode.util.synced_files import create_directory, replace_file

CA_KEY = "ca.key"
SHARED = "all"
"""The directory of the shared files in that of the CA. No node can have this name."""
DAYS = 3650
"""Any key of this CA gives full access to etcd until the CA is replaced, so a shorter validity would protect
little."""
BACKDATING_S = 86400
"""Certificates are valid from this long before their creation, because the clock of a node may be behind."""
TIMEOUT_S = 30.0
# No CN: etcd's gateway rejects a client certificate that has one while users are enabled. clientAuth: the gateway
# connects to etcd with the certificate of the server.
_CONFIG = f"""\
[req]
distinguished_name = subject
[subject]
[signing]
database = index
serial = serial
new_certs_dir = .
default_md = sha256
policy = policy
[policy]
commonName = optional
organizationName = optional
[authority]
basicConstraints = critical, CA:true
keyUsage = critical, keyCertSign, cRLSign
subjectKeyIdentifier = hash
[node]
basicConstraints = critical, CA:false
keyUsage = critical, digitalSignature
extendedKeyUsage = serverAuth, clientAuth
subjectKeyIdentifier = hash
authorityKeyIdentifier = keyid
subjectAltName = DNS:{CERTIFICATE_DNS_NAME}, IP:127.0.0.1"""


def issue_certificates(ca_dir: Path, directories: Mapping[str, Sequence[str]]) -> None:
    """Create or renew the CA in `ca_dir`, and a certificate in each directory.

    `directories`: the addresses of each certificate, by its directory relative to `ca_dir`. Existing keys are kept,
    so that renewed certificates work together with the old ones. Raises UsageError if openssl is missing or fails.
    """
    ca_dir = ca_dir.absolute()
    create_directory(ca_dir, 0o700)
    ca = ca_dir / CA
    ca_key = _get_key(ca_dir / CA_KEY)
    authority = _create_certificate(ca_key, "/CN=yrnode CA", "authority", (), ca_key, "-selfsign")
    _write_certificate(ca, authority)
    for name, addresses in directories.items():
        directory = ca_dir / name
        create_directory(directory)
        # etcd may run as another user, which must reach its files. Only the key is secret.
        directory.chmod(0o711)
        key = _get_key(directory / KEY)
        certificate = _create_certificate(key, "/O=yrnode", "node", addresses, ca_key, "-cert", ca)
        _write_certificate(directory / CERT, certificate)
        _write_certificate(directory / CA, ca.read_bytes())


def is_other_authority(ca_dir: Path, certificate: Path) -> bool:
    """Whether the file is the certificate of another CA than that in `ca_dir`. False if it cannot be read."""
    try:
        own, other = (_run_openssl("x509", "-in", file, "-noout", "-pubkey") for file in (ca_dir / CA, certificate))
    except UsageError:
        return False
    return own != other


def _create_certificate(
    key: Path, subject: str, section: str, addresses: Sequence[str], ca_key: Path, *issuer: object
) -> bytes:
    """Sign a certificate with `openssl ca`, the only command that can set the beginning of the validity before
    OpenSSL 3.4.
    """
    start = time.strftime("%Y%m%d%H%M%SZ", time.gmtime(time.time() - BACKDATING_S))
    config = ", IP:".join((_CONFIG, *addresses))
    with tempfile.TemporaryDirectory() as directory:
        for name, text in {"config": config, "index": "", "serial": f"01{secrets.token_hex(8)}"}.items():
            Path(directory, name).write_text(text)
        _run_openssl("req", "-new", "-config", "config", "-key", key, "-subj", subject, "-out", "csr", cwd=directory)
        signing = ("-config", "config", "-name", "signing", "-keyfile", ca_key, *issuer, "-extensions", section)
        validity = ("-startdate", start, "-days", DAYS)
        return _run_openssl("ca", "-batch", "-notext", "-in", "csr", *signing, *validity, cwd=directory)


def _get_key(path: Path) -> Path:
    """Create the private key if it does not exist."""
    if not path.exists():
        key = _run_openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
        replace_file(path, key, 0o600)
    return path


def _write_certificate(path: Path, content: bytes) -> None:
    """Write a certificate that every user can read, whatever the umask."""
    replace_file(path, content, 0o644)
    path.chmod(0o644)


def _run_openssl(command: str, *args: object, cwd: str | None = None) -> bytes:
    argv = ["openssl", command, *map(str, args)]
    try:
        result = subprocess.run(argv, input=b"", capture_output=True, timeout=TIMEOUT_S, check=False, cwd=cwd)
    except FileNotFoundError:
        raise UsageError("openssl is not in PATH; install the package openssl, and run this again") from None
    except subprocess.TimeoutExpired:
        raise UsageError(f"openssl {command} did not finish within {TIMEOUT_S:.0f} s; run this again") from None
    if result.returncode:
        errors = result.stderr.decode(errors="replace").removeprefix("Using configuration from config")
        reason = errors.strip().partition("\n")[0]
        raise UsageError(f"openssl {command} failed: {reason}; correct or remove the file that it names")
    return result.stdout
