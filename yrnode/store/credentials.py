"""The certificates and the user with which a client connects to etcd."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yrnode.util.threads import Lane, wait_until_done

RELOAD_TIMEOUT_S = 0.2


@dataclass(frozen=True)
class Credentials:
    """PEM files, and a user of etcd. Without `ca`, the CAs of the system are trusted."""

    ca: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    user: str = ""
    password: str = field(default="", repr=False)

    def client_context(self) -> ReloadingContext | None:
        """The TLS context for connections to etcd, or None without a CA."""
        return None if self.ca is None else ReloadingContext(ssl.PROTOCOL_TLS_CLIENT, self)

    def server_context(self) -> ReloadingContext | None:
        """The TLS context for a port that other members connect to.

        Like etcd's peer port, it requires a certificate of the same CA.
        """
        return None if self.ca is None else ReloadingContext(ssl.PROTOCOL_TLS_SERVER, self)

    def load_context(self, protocol: int = ssl.PROTOCOL_TLS_CLIENT) -> ssl.SSLContext:
        """Read the files. Raises OSError (also ssl.SSLError) if one cannot be used."""
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        if self.ca is not None:
            context.load_verify_locations(self.ca)
            if self.cert is not None:
                # An empty passphrase, because OpenSSL would ask for one on the terminal.
                context.load_cert_chain(self.cert, self.key, password=lambda: "")
        return context


class ReloadingContext(ssl.SSLContext):
    """Connects with the files as `reload` has read them last, so that renewed certificates need no restart."""

    def __init__(self, protocol: int, credentials: Credentials) -> None:
        self._credentials = credentials
        self._lane = Lane()
        self._loaded: ssl.SSLContext | None = None

    async def reload(self) -> None:
        """Load the certificates, or load them again.

        Only the first call raises OSError. Later, files that are being replaced or do not answer are not used.
        """
        if self._loaded is None:
            await self._lane.run(self._load)
        else:
            await wait_until_done(self._lane.submit(self._load), RELOAD_TIMEOUT_S)

    def _load(self) -> None:
        self._loaded = self._credentials.load_context(self.protocol)

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        if self._loaded is None:
            raise ssl.SSLError("the certificates have not been read")
        return self._loaded.wrap_bio(*args, **options)


NO_CREDENTIALS = Credentials()
