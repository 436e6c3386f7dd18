"""Find out why members of etcd reject each other, from this member's log and from the daemon's queries."""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from yrnode.model.grouping import group_pairs
from yrnode.model.json_text import parse_object
from yrnode.process.instance_output import OutputReader
from yrnode.store.etcd_member import EtcdMemberClient

SHOWN_S = 10.0
"""For how long a logged rejection counts. A member repeats its attempts at least every 5 s."""
_ADVICE = {
    "does not match any of": (
        "run yrnode restart etcd on each member; with your own CA, first add that address to the certificate"
    ),
    "x509: certificate has expired or is not yet valid": "check the clocks, and renew the certificates",
    "x509: certificate signed by unknown authority": "give all nodes the files of one CA, and restart their etcd",
    "x509: ": "run yrnode check on each member",
    "cluster ID mismatch": "the members have data of different clusters",
    "remote error: tls: ": "run yrnode check on each member",
}
"""By a text in etcd's error, the most telling first. A port scanner causes none of them."""
_REJECTION = re.compile("|".join(map(re.escape, _ADVICE)))
_VARYING_PARTS = re.compile(r" \(lookup\b.*|: current time \S+")


class LoggedRejections:
    """Follows the log of one instance of etcd, from the time of its first call."""

    def __init__(self, log_file: Path, instance: str) -> None:
        self.instance = instance
        self._reader = OutputReader(log_file, instance)
        self._has_begun = False
        self._found: dict[str, tuple[float, str]] = {}
        """The time of the last rejection of each kind, and the text of the first, so that the status stays still."""

    def read_rejection(self) -> str:
        """Return the most telling of the recent rejections with its advice, or an empty string. The call blocks."""
        now = time.monotonic()
        lines = self._reader.read_new_lines().splitlines()
        # The first lines may be of a fault that has ended long ago.
        new = find_rejections(lines) if self._has_begun else {}
        self._has_begun = True
        earlier = {kind: text for kind, (at, text) in self._found.items() if now - at < SHOWN_S}
        recent = new | earlier
        self._found |= {kind: (now, recent[kind]) for kind in new}
        return next(
            (f"etcd logs: {recent[kind]}; {advice}" for kind, advice in _ADVICE.items() if kind in recent), ""
        )


def find_rejections(lines: Iterable[str]) -> dict[str, str]:
    """Return the last rejection of each kind in these lines of etcd's log, without the parts that vary."""
    found = {}
    for entry in map(parse_object, filter(_REJECTION.search, lines)):
        text = ": ".join(str(entry[key]) for key in ("msg", "error") if key in entry)
        kind = next((kind for kind in _ADVICE if kind in text), "")
        if kind and "on client endpoint" not in text:
            found[kind] = _VARYING_PARTS.sub("", text)
    return found


def describe_refusals(client: EtcdMemberClient, peer_urls: Mapping[str, str]) -> str:
    """Describe how the daemon's last queries of these nodes have failed, as far as that is due to TLS."""
    refusals = group_pairs(
        (client.refusals[url], node) for node, url in peer_urls.items() if client.refusals.get(url)
    )
    return "; ".join(f"TLS with {', '.join(nodes)}: {refusal}" for refusal, nodes in refusals.items())
