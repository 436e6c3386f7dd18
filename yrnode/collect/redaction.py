"""Decide what an archive must not contain: secrets, and the addresses of clients."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

import psutil

from yrnode.collect.addresses import AddressFilter
from yrnode.collect.collector import MAX_PARALLEL_READS, Redact, Source
from yrnode.collect.sources import CollectedNode
from yrnode.model.redaction import Redactor
from yrnode.util.threads import call_in_parallel

READ_TIMEOUT_S = 20.0
_NPU_FILES = ("host/hccn_tool", "host/ascend-files")
_CLUSTER_FILE = "cluster.yaml"
_WITHOUT_CLIENTS = re.compile(r"versions/.*|host/(npu-smi|hccn_tool|ascend-files|uname|version)|log/[^/]+/cann/.*")
"""The files in which every match is a version, or the address of an NPU or a node."""


def create_redaction(node: CollectedNode, sources: Mapping[str, Source], secrets: Iterable[str]) -> Redact:
    """Create the function that redacts each file. It first reads the sources that have the cluster's addresses."""
    reads = {name: sources[name] for name in (*_NPU_FILES, _CLUSTER_FILE) if name in sources}
    results = call_in_parallel(reads, MAX_PARALLEL_READS, READ_TIMEOUT_S)
    texts = {name: read.result().decode(errors="replace") for name, read in results if not read.exception()}
    own = [texts.pop(_CLUSTER_FILE, ""), *_list_own_texts(node)]
    hide_addresses = AddressFilter(own, "\n".join(texts.values()))
    hide_secrets = Redactor(secrets)

    def redact(name: str, text: str) -> str:
        text = hide_secrets(text)
        return text if _WITHOUT_CLIENTS.fullmatch(name) else hide_addresses(text)

    return redact


def _list_own_texts(node: CollectedNode) -> Iterator[str]:
    """Yield the texts with the addresses of the nodes, of this host, and of the servers that the components use."""
    yield node.cluster.model_dump_json() if node.cluster else ""
    yield from (revision.text for revision in node.revisions)
    yield from (word for spec in node.specs for word in (*spec.argv, *spec.env.values()))
    yield from (each.address for addresses in psutil.net_if_addrs().values() for each in addresses)
