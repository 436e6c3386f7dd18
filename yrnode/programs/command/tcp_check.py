"""The check of a service that does not speak HTTP."""

from __future__ import annotations

import asyncio
from urllib.parse import urlsplit

from yrnode.checks.check_context import Check, CheckTarget
from yrnode.checks.http import classify_request_error, describe_request_error
from yrnode.model.check_result import CheckResult, ok


class TcpCheck(Check):
    """Opens a connection and closes it. params: `url`."""

    async def probe(self, target: CheckTarget) -> CheckResult:
        url = urlsplit(self.params["url"])
        try:
            _, writer = await asyncio.open_connection(url.hostname, url.port)
        except OSError as e:
            return classify_request_error(e, f"{url.netloc}: {describe_request_error(e)}")
        writer.close()
        return ok(f"{url.netloc} accepts connections")
