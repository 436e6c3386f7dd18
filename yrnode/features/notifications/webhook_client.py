"""Send one message to one receiver. No error contains its URL, its key or the password of the proxy."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import os
import re
import ssl
import stat
import time
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode, urlsplit

import aiohttp
from yarl import URL

from yrnode.config.notify import Receiver, is_http_url, is_proxy_url
from yrnode.features.notifications.records import Notification
from yrnode.features.notifications.webhook_formats import WEBHOOK_FORMATS, WebhookFormat
from yrnode.model.cause import MAX_DETAIL_LENGTH
from yrnode.model.json_text import parse_object
from yrnode.model.redaction import Redactor, shorten_text
from yrnode.store.http_responses import open_session, read_at_most
from yrnode.util.threads import Lane
from yrnode.util.timing import run_with_timeout

TIMEOUT_S = 10.0
FILES_TIMEOUT_S = 5.0
MAX_FILE_BYTES = 4096
MAX_PAUSE_S = 600.0
_MIN_TOKEN_LENGTH = 8


class DeliveryFailed(Exception):
    """A receiver has not accepted a message. `pause_s`: for how long the receiver accepts no further message."""

    def __init__(self, message: str, pause_s: float = 0.0) -> None:
        super().__init__(message)
        self.pause_s = pause_s


@dataclass(frozen=True, repr=False)
class _Destination:
    url: str
    secret: str
    proxy: str | None
    tls: ssl.SSLContext | None

    def redact(self, text: str) -> str:
        """Redact and shorten the text of a response, which may repeat any part of the request."""
        url = urlsplit(self.url)
        tokens = [part for part in re.split("[/=&]", f"{url.path}/{url.query}") if len(part) >= _MIN_TOKEN_LENGTH]
        passwords = (url.password or "", urlsplit(self.proxy or "").password or "")
        printable = "".join(c if c.isprintable() else " " for c in text)
        redacted = Redactor([self.url, self.secret, *tokens, *passwords])(printable)
        return shorten_text(" ".join(redacted.split()), MAX_DETAIL_LENGTH)


class WebhookClient:
    """Sends messages to one receiver. `proxy`: that of the cluster file."""

    def __init__(self, receiver: Receiver, proxy: str | None) -> None:
        self.receiver = receiver
        self.proxy = proxy
        self._lane = Lane()
        self._last_destination: _Destination | None = None

    async def find_setup_problem(self) -> str:
        """Return why no message could be sent, as far as that is known without sending one."""
        try:
            await self._load_destination()
        except DeliveryFailed as e:
            return str(e)
        return ""

    async def send_message(self, notification: Notification) -> None:
        """Post the notification in the receiver's format. Raises DeliveryFailed."""
        destination = await self._load_destination()
        provider = WEBHOOK_FORMATS[self.receiver.kind]
        request = provider.build_request(notification, destination.secret, time.time())
        url = urlsplit(destination.url)
        query = "&".join(filter(None, (url.query, urlencode(request.query))))
        try:
            async with (
                open_session(timeout_s=TIMEOUT_S) as http,
                http.post(
                    URL(url._replace(query=query).geturl(), encoded=True),
                    data=request.body,
                    headers={"Content-Type": "application/json; charset=utf-8", **request.headers},
                    proxy=destination.proxy,
                    ssl=destination.tls or True,
                    allow_redirects=False,
                ) as response,
            ):
                body = await read_at_most(response)
        except (aiohttp.ClientError, asyncio.TimeoutError, OSError, ValueError) as e:
            raise DeliveryFailed(destination.redact(_describe_error(e, destination))) from None
        error, pause_s = _read_answer(provider, response, body)
        if error:
            raise DeliveryFailed(destination.redact(error), pause_s)

    async def _load_destination(self) -> _Destination:
        try:
            self._last_destination = await run_with_timeout(self._lane.run(self._read_destination), FILES_TIMEOUT_S)
        except asyncio.TimeoutError:
            # A mount that does not answer may be the subject of the message.
            if self._last_destination is None:
                raise DeliveryFailed(f"its files cannot be read within {FILES_TIMEOUT_S:g} s") from None
        return self._last_destination

    def _read_destination(self) -> _Destination:
        """Read the receiver's URL and secret, and choose its proxy. The call blocks."""
        receiver = self.receiver
        url = receiver.url or _read_secret(receiver.url_file)
        if not is_http_url(url):
            raise DeliveryFailed(f"{receiver.url_file} has no URL; write only the URL into it")
        # The event loop would import this codec for the name of the host.
        "".encode("idna")
        proxy = self.proxy or _find_proxy(url)
        tls = _create_tls_context() if urlsplit(url).scheme == "https" else None
        return _Destination(url, receiver.secret or _read_secret(receiver.secret_file), proxy, tls)


def _read_secret(file: Path | None) -> str:
    if file is None:
        return ""
    try:
        status = file.stat()
        is_small_file = stat.S_ISREG(status.st_mode) and status.st_size <= MAX_FILE_BYTES
        lines = file.read_text("utf-8-sig", "replace").strip().splitlines() if is_small_file else []
    except OSError as e:
        raise DeliveryFailed(f"cannot read {file}: {e.strerror}") from None
    if len(lines) != 1:
        raise DeliveryFailed(f"{file} must be a file with one line")
    return lines[0]


@functools.cache
def _create_tls_context() -> ssl.SSLContext:
    """Create a context with the system's CAs, which aiohttp's own context lacks: see `cli/run.py`."""
    return ssl.create_default_context()


def _find_proxy(url: str) -> str | None:
    """Return the proxy that the daemon's environment sets for the URL, if any."""
    from urllib import request

    parts = urlsplit(url)
    host = parts.hostname or ""
    proxies = request.getproxies_environment()
    proxy = proxies.get(parts.scheme)
    direct_networks = ["127.0.0.0/8", "::1", *proxies.get("no", "").split(",")]
    if not proxy or host == "localhost" or _is_in_networks(host, direct_networks) or request.proxy_bypass(host):
        return None
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    if not is_proxy_url(proxy):
        raise DeliveryFailed(f"{parts.scheme}_proxy of the daemon does not begin with http://; correct it")
    return proxy


def _is_in_networks(host: str, networks: list[str]) -> bool:
    for network in networks:
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(network.strip(), strict=False):
                return True
    return False


def _describe_error(error: Exception, destination: _Destination) -> str:
    """Describe why a request has failed. The texts of aiohttp's errors contain the URL, so none is used."""
    host = urlsplit(destination.url).hostname
    proxy = f"the proxy {urlsplit(destination.proxy).hostname}" if destination.proxy else ""
    route = f"{host} through {proxy}" if proxy else host
    if isinstance(error, asyncio.TimeoutError):
        return f"no response from {route} within {TIMEOUT_S:g} s"
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return f"the certificate of {host} is rejected: {getattr(error.certificate_error, 'verify_message', '')}"
    if isinstance(error, aiohttp.ClientSSLError):
        return f"no TLS connection to {route}"
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"{proxy} rejects the connection to {host} with HTTP {error.status}"
    if isinstance(error, aiohttp.ClientConnectorError):
        number = error.os_error.errno or 0
        reason = os.strerror(number) if number > 0 else "its name cannot be resolved" if number else "failed"
        return f"cannot connect to {proxy or host}: {reason}"
    return f"the request to {route} failed: {type(error).__name__}"


def _read_answer(provider: WebhookFormat, response: aiohttp.ClientResponse, body: bytes) -> tuple[str, float]:
    """Return the error, or an empty string, and the pause that the provider requires."""
    fields = parse_object(body)
    results = ((fields.get(key), fields.get(other, "")) for key, other in provider.result_keys.items())
    code, message = next((result for result in results if result[0] is not None), (None, ""))
    pause_s = 0.0
    if response.status == 429 or str(code) in map(str, provider.rate_codes):
        seconds = response.headers.get("Retry-After", "")
        pause_s = min(float(seconds), MAX_PAUSE_S) if re.fullmatch("[0-9]{1,9}", seconds) else provider.rate_pause_s
    elif str(code) in map(str, provider.minute_codes) and message != "Bad Request":
        # Feishu has one code for its limit and for a malformed message.
        pause_s = 60.0
    if code not in (None, 0, "0"):
        return f"error {code}: {message}"[:MAX_FILE_BYTES], pause_s
    text = body[:MAX_FILE_BYTES].decode(errors="replace")
    if not 200 <= response.status < 300:
        return f"HTTP {response.status} {text}", pause_s
    if provider.result_keys and code is None:
        # For example the login page of a proxy.
        return f"HTTP {response.status} without a result of the provider: {text}", 0.0
    return "", 0.0
