"""Admit or refuse a request by its path and its credentials, before its body is read."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from aiohttp import web

from yrnode.relay.access import Access
from yrnode.relay.cors import is_preflight
from yrnode.relay.errors import RelayError
from yrnode.relay.key_ring import KeyRing, find_secret
from yrnode.relay.named_keys import ReceivedKeys
from yrnode.relay.protocol.client_key import NAMED_KEY_PREFIX, ClientKey
from yrnode.relay.protocol.gateways import TrustedGateways, is_local_address
from yrnode.relay.protocol.messages import NODE_HEADER, AccessRules
from yrnode.relay.protocol.paths import PathKind, classify_path, may_administer
from yrnode.relay.request_trace import get_trace

RULES_TIMEOUT_S = 10.0
"""How long a request waits at a new relay for the daemon to send the first access rules."""
_ONLY_NODES = "only the nodes of the cluster may administer the router"


class EntryGuard:
    """Authenticates and authorizes the requests of one process. It keeps the last rules while the daemon is down."""

    def __init__(self, *, awaits_rules: bool) -> None:
        self._awaits_rules = awaits_rules
        self._rules: AccessRules | None = None
        self._has_rules = asyncio.Event()
        self._ring = KeyRing()
        self.named_keys = ReceivedKeys()
        self._node_secrets: list[str] = []
        self._gateways = TrustedGateways()

    def update(self, rules: AccessRules | None, models: Mapping[str, Sequence[str]] | None = None) -> None:
        """Apply the daemon's access rules, and the groups' model names. None changes nothing."""
        self._ring.request_names = models or self._ring.request_names
        if rules is not None:
            self._rules = rules
            self._ring.update(rules)
            self._node_secrets = rules["node_secrets"] or self._node_secrets
            self._gateways = TrustedGateways(rules["gateways"])
            self._has_rules.set()

    async def admit(self, request: web.BaseRequest) -> Access:
        """Return the request's permissions, or raise RelayError. In both cases, the client is added to its record."""
        get_trace(request).is_test = self._is_test(request)
        if self._rules is None:
            await self._wait_for_daemon(self._has_rules)
        rules = self._rules
        keys = _read_keys(request)
        key = await self._find_named_key(keys) or self._ring.identify(keys)
        self._record_client(request, keys, key)
        groups = self._ring.groups if key.is_named else self._ring.find_groups(keys)
        if rules is None or not rules["is_guarded"]:
            if rules and may_administer(request.rel_url.raw_path) and not self._has_node_secret(request):
                raise RelayError(403, "path_closed", _ONLY_NODES)
            return Access(self._ring, keys, groups, key=key)
        kind = classify_path(request.rel_url.raw_path, rules["health_path"], rules["further_paths"])
        if _needs_no_key(request, kind) or (kind is PathKind.ADMINISTRATION and self._has_node_secret(request)):
            return Access()
        if not groups:
            problem = "the API key is wrong or revoked" if keys else "the request has no API key"
            raise RelayError(401, "invalid_api_key", f"{problem}; send it as Authorization: Bearer KEY, or x-api-key")
        if kind is PathKind.ADMINISTRATION:
            raise RelayError(403, "path_closed", _ONLY_NODES)
        if kind is PathKind.CLOSED:
            raise RelayError(403, "path_closed", "this path is not allowed; correct it, or add it to router.paths")
        return Access(self._ring, keys, groups, is_restricted=True, key=key)

    def is_anonymous(self, request: web.BaseRequest) -> bool:
        """Return whether this is a health check or a CORS preflight, which anyone may send."""
        return self._is_health_check(request) or (is_preflight(request) and not request.body_exists)

    async def _find_named_key(self, offered: tuple[str, ...]) -> ClientKey | None:
        for key in offered:
            if key.startswith(NAMED_KEY_PREFIX):
                await self._wait_for_daemon(self.named_keys.are_received)
                if found := self.named_keys.identify(key):
                    return found
        return None

    def _record_client(self, request: web.BaseRequest, keys: tuple[str, ...], key: ClientKey) -> None:
        trace = get_trace(request)
        forwarded = request.headers.getall("X-Forwarded-For", [])
        trace.record.address = self._gateways.find_client(request.remote or "", forwarded)
        trace.record.key = key.position
        trace.record.key_name = key.name
        trace.offered_keys = keys
        # No test of yrnode has a named key, and its client must not escape the accounting.
        trace.is_test = trace.is_test and not key.is_named
        trace.is_routine = trace.is_test or self._is_health_check(request) or self._has_node_secret(request)

    def _is_health_check(self, request: web.BaseRequest) -> bool:
        health_path = self._rules["health_path"] if self._rules else ""
        return not request.body_exists and classify_path(request.rel_url.raw_path, health_path) is PathKind.HEALTH

    def _is_test(self, request: web.BaseRequest) -> bool:
        """Return whether this is a test request of yrnode.

        Any client can add a test's query string, so the request must also come directly from a node.
        """
        if not request.rel_url.raw_query_string:
            return False
        if request.query.get("probe") != "yrnode" or "X-Forwarded-For" in request.headers:
            return False
        remote = request.remote or ""
        nodes = self._rules["test_sources"] if self._rules else ()
        # The kernel may choose another of this host's addresses as the source.
        return remote in (request.get_extra_info("sockname", [""])[0], *nodes) or is_local_address(remote)

    def _has_node_secret(self, request: web.BaseRequest) -> bool:
        offered = request.headers.get(NODE_HEADER)
        return offered is not None and bool(find_secret([offered], self._node_secrets))

    async def _wait_for_daemon(self, has_sent: asyncio.Event) -> None:
        if self._awaits_rules and not has_sent.is_set():
            try:
                await asyncio.wait_for(has_sent.wait(), RULES_TIMEOUT_S)
            except asyncio.TimeoutError:
                raise RelayError(
                    503, "relay_starting", "the relay has not received the API keys from yrnode"
                ) from None


def _read_keys(request: web.BaseRequest) -> tuple[str, ...]:
    """Return the API keys from `Authorization` and `x-api-key`. A client may send a placeholder in one of them."""
    scheme, _, token = request.headers.get("Authorization", "").partition(" ")
    keys = (token if scheme.lower() == "bearer" else "", request.headers.get("x-api-key", ""))
    return tuple(filter(None, map(str.strip, keys)))


def _needs_no_key(request: web.BaseRequest, kind: PathKind) -> bool:
    """Return whether this is a load balancer's health check or a CORS preflight, which have no credentials."""
    if request.body_exists:
        return False
    return kind is PathKind.HEALTH or (kind is PathKind.CLIENT and is_preflight(request))
