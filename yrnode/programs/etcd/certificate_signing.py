"""Create keys and sign certificates in PEM format. Import this only when it is needed, because that takes 8 MB."""

import time
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from yrnode.config.etcd import AUTHORITY_NAME, CERTIFICATE_DNS_NAME
from yrnode.config.layout import LOOPBACK
from yrnode.model.errors import UsageError

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
VALIDITY = timedelta(days=3650)
"""Any key of this CA gives full access to etcd until the CA is replaced, so a shorter validity would protect
little."""
BACKDATING = timedelta(days=1)
"""Certificates are valid from this long before their creation, because the clock of a node may be behind."""
FOREVER = (datetime(1970, 1, 1, tzinfo=timezone.utc), datetime(9999, 12, 31, 23, 59, 59, tzinfo=timezone.utc))
"""The validity of the certificates that a daemon creates, so that neither time nor a wrong clock makes them fail."""
Period = tuple[datetime, datetime]
_AUTHORITY = x509.Name.from_rfc4514_string(f"CN={AUTHORITY_NAME}")
_NODE = x509.Name.from_rfc4514_string("O=yrnode")
"""It has no CN, because etcd's gateway rejects a client certificate that has one while users are enabled."""


def create_key() -> bytes:
    return _encode_key(ec.generate_private_key(ec.SECP256R1()))


def _encode_key(key: PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def create_own_files(addresses: Sequence[str]) -> tuple[bytes, bytes, bytes]:
    """Return a key, its certificate and that of a new CA. The CA's key is not kept, so it signs nothing else."""
    key, ca_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    return _encode_key(key), sign_node(key, addresses, ca_key, FOREVER), sign_authority(ca_key, FOREVER)


def read_key(path: Path) -> PrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except OSError as e:
        raise UsageError(f"cannot read {path}: {e.strerror}; run this as its owner") from None
    except (ValueError, TypeError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, PrivateKey):
        raise UsageError(f"{path} is not an EC or RSA key without a passphrase; restore it from your backup")
    return key


def sign_authority(ca_key: PrivateKey, period: Period | None = None) -> bytes:
    return _sign(x509.CertificateBuilder().subject_name(_AUTHORITY), ca_key, ca_key, period, is_authority=True)


def sign_node(key: PrivateKey, addresses: Sequence[str], ca_key: PrivateKey, period: Period | None = None) -> bytes:
    names = [x509.DNSName(CERTIFICATE_DNS_NAME), *(x509.IPAddress(ip_address(a)) for a in (LOOPBACK, *addresses))]
    # The gateway connects to etcd as a client, with the certificate of the server.
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    builder = (
        x509.CertificateBuilder()
        .subject_name(_NODE)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
    )
    return _sign(builder, key, ca_key, period, is_authority=False)


def _sign(
    builder: x509.CertificateBuilder, key: PrivateKey, ca_key: PrivateKey, period: Period | None, is_authority: bool
) -> bytes:
    now = datetime.fromtimestamp(time.time(), timezone.utc)
    begin, end = period or (now - BACKDATING, now + VALIDITY)
    usage = x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    certificate = (
        builder.issuer_name(_AUTHORITY)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM)
