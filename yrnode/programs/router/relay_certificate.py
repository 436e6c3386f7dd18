"""Follow the files of `router.relay.tls`, so that the relay gets a renewed certificate without a restart."""

from __future__ import annotations

import time
from pathlib import Path

from yrnode.config.certificates import read_expiry, read_relay_certificate
from yrnode.util.threads import Lane, wait_until_done

READ_TIMEOUT_S = 0.1
"""A dead mount must not delay the state of the groups, which the relay gets in the same message."""
SETTLE_S = 2.0
"""Changed files must stay the same for this long, because a half-written chain can appear complete."""


class RelayCertificate:
    """The last usable certificate. It outlives the relay's process, which may restart while the files are bad."""

    def __init__(self) -> None:
        self.pem = ""
        self.problem = ""
        """Why the present files are not used."""
        self._lane = Lane()
        self._last_pem = ""
        self._read_at = 0.0

    async def refresh(self, cert: Path, key: Path) -> None:
        if not self.pem or time.monotonic() - self._read_at >= SETTLE_S:
            self._read_at = time.monotonic()
            await wait_until_done(self._lane.submit(self.read_files, cert, key), READ_TIMEOUT_S)

    def read_files(self, cert: Path, key: Path) -> None:
        """Take the first usable files at once, and later ones when they are read for the second time in a row."""
        previous, self._last_pem = self._last_pem, ""
        try:
            pem = read_relay_certificate(cert, key)
            has_expired = read_expiry(cert) < time.time()
        except (OSError, ValueError) as e:
            self.problem = str(e)
            return
        self._last_pem = pem
        self.problem = f"router.relay.tls.cert: {cert} has expired; renew it" if has_expired else ""
        if not self.pem or (pem == previous and not has_expired):
            self.pem = pem
