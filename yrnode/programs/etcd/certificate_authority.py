"""The directory with the certificates of yrnode's own etcd: a CA, and certificates for the nodes."""

import contextlib
import fcntl
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from yrnode.config.certificates import read_verified_addresses
from yrnode.config.etcd import CA, CERT, KEY
from yrnode.process.paths import make_passable, open_fd
from yrnode.util.git_ignore import ignore_in_git
from yrnode.util.synced_files import create_directory, replace_file

CA_KEY = "ca.key"
SHARED = "all"
"""The directory of the shared files in that of the CA. No node can have this name."""
IGNORED_FILES = (f"/{CA_KEY}", f"/{CA}", *(f"/*/*/{name}" for name in (KEY, CERT, CA)))
"""Patterns of git for yrnode's files in the directory of the CA, which may also hold the operator's own."""


def issue_certificates(ca_dir: Path, directories: Mapping[str, Sequence[str]]) -> None:
    """Create or renew the CA in `ca_dir`, and a certificate in each directory.

    `directories`: the addresses of each certificate, by its directory relative to `ca_dir`. Existing keys are kept,
    so that renewed certificates work together with the old ones. Raises UsageError if one of them is unusable.
    """
    from yrnode.programs.etcd.certificate_signing import PrivateKey, create_key, read_key, sign_authority, sign_node

    def read_or_create_key(path: Path) -> PrivateKey:
        if not path.exists():
            replace_file(path, create_key(), 0o600)
        return read_key(path)

    ca_dir = ca_dir.absolute()
    create_directory(ca_dir, 0o700)
    ca_key = read_or_create_key(ca_dir / CA_KEY)
    ignore_in_git(ca_dir, IGNORED_FILES)
    authority = sign_authority(ca_key)
    _write_certificate(ca_dir / CA, authority)
    for name, addresses in directories.items():
        directory = ca_dir / name
        create_directory(directory)
        # etcd may run as another user, which must reach its files. Only the key is secret.
        directory.chmod(0o711)
        _write_certificate(directory / CERT, sign_node(read_or_create_key(directory / KEY), addresses, ca_key))
        _write_certificate(directory / CA, authority)


def prepare_own_certificates(directory: Path, addresses: Sequence[str]) -> None:
    """Create certificates for one machine, unless it has usable ones. Raises OSError."""
    make_passable(directory)
    with open_fd(directory, os.O_RDONLY | os.O_DIRECTORY) as fd:
        # Several daemons may share the directory.
        fcntl.flock(fd, fcntl.LOCK_EX)
        with contextlib.suppress(OSError, ValueError):
            if {*addresses} <= {*read_verified_addresses(directory / CA, directory / CERT, directory / KEY)}:
                return
        _create_own_certificates(directory, addresses)


def _create_own_certificates(directory: Path, addresses: Sequence[str]) -> None:
    from yrnode.programs.etcd.certificate_signing import create_own_files

    key, certificate, authority = create_own_files(addresses)
    replace_file(directory / KEY, key, 0o600)
    _write_certificate(directory / CERT, certificate)
    _write_certificate(directory / CA, authority)


def are_different_authorities(one: bytes, other: bytes) -> bool:
    """Return whether two certificates are of different CAs, or False if one of them is damaged.

    The certificate of a renewed CA differs, but has the same key.
    """
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm

    try:
        return x509.load_pem_x509_certificate(one).public_key() != x509.load_pem_x509_certificate(other).public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        return False


def _write_certificate(path: Path, content: bytes) -> None:
    """Write a certificate that every user can read, whatever the umask."""
    replace_file(path, content, 0o644)
    path.chmod(0o644)
