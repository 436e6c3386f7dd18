"""Serve TLS with the certificate that the daemon sends. The relay's user may be unable to read its files."""

from __future__ import annotations

import os
import ssl
import tempfile
from asyncio import sslproto
from typing import Any

RECORD_BYTES = 1 << 14
READ_BYTES = 1 << 16
"""The size of one socket read. A larger one saves little, and OpenSSL keeps a buffer as large per connection."""
MEMORY_DIR = "/dev/shm"  # noqa: S108  only for a file without a name


def share_tls_buffer() -> None:
    """Patch asyncio so that all TLS connections of the process share one read buffer.

    Since Python 3.11, it fills a buffer of 256 kB for each, and has no setting for that. One buffer is enough,
    because each read is copied to OpenSSL before the next one begins.
    """
    protocol: Any = sslproto.SSLProtocol
    initialize = protocol.__init__
    shared = memoryview(bytearray(READ_BYTES))

    def initialize_with_shared_buffer(self: Any, *args: Any, **options: Any) -> None:
        initialize(self, *args, **options)
        self._ssl_buffer = self._ssl_buffer_view = shared

    protocol.max_size = RECORD_BYTES
    protocol.__init__ = initialize_with_shared_buffer


def load_context(pem: str) -> ssl.SSLContext:
    """Create a server's context from a private key and its certificate chain. Raises OSError, also ssl.SSLError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # Python loads a key only from a file, which should be on no disk.
    directory = MEMORY_DIR if os.access(MEMORY_DIR, os.W_OK) else None
    with tempfile.TemporaryFile(buffering=0, dir=directory) as file:
        file.write(pem.encode())
        # Without a passphrase, OpenSSL would prompt for one on the terminal.
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
    return context


class RenewableContext(ssl.SSLContext):
    """Gives each new connection the latest certificate. Open connections keep theirs."""

    _pem = ""
    _latest: ssl.SSLContext

    @property
    def has_certificate(self) -> bool:
        return bool(self._pem)

    def renew(self, pem: str) -> None:
        """Use this private key and certificate chain for new connections. An empty text keeps the present ones."""
        if pem and pem != self._pem:
            self._latest = load_context(pem)
            self._pem = pem

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self._latest.wrap_bio(*args, **options)
