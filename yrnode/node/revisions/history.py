"""The earlier revisions, from this node's disk and from etcd. Secrets are redacted in all that is shown."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

from yrnode.config.diff import diff_clusters, format_config_change
from yrnode.config.redacted_text import Redact, redact_yaml
from yrnode.interface.doc import Doc
from yrnode.model.errors import UsageError
from yrnode.model.limits import Count
from yrnode.model.revision import Revision, name_revision
from yrnode.node.revisions.file_keys import compare_keys
from yrnode.node.revisions.revision_sync import RevisionSync
from yrnode.programs.known_secrets import create_redactor
from yrnode.store.errors import StoreError

if TYPE_CHECKING:
    from yrnode.interface.revisions import RevisionJson


@dataclass(frozen=True)
class HistoryRequest:
    numbers: Annotated[tuple[Count, ...], Doc("revisions: none for the history, one for a text, two for a diff")] = ()


async def list_revisions(sync: RevisionSync) -> list[Revision]:
    """Return all known revisions, oldest first.

    Of two with the same number, the one that has replaced the other is last.
    """
    library = sync.library
    found = await asyncio.to_thread(lambda: list(map(library.files.load_text, library.files.list_ids())))
    stored: list[Revision] = []
    with contextlib.suppress(StoreError):
        stored = await sync.store.list_revisions() if sync.trusts_etcd else []
    by_id = {revision.id: revision for revision in (library.current.revision, *found, *stored) if revision}

    def get_order(revision: Revision) -> tuple[float, ...]:
        # A node with an empty disk may have stored its file as revision 1 when there were higher ones already.
        is_in_order = all(r.applied_at >= revision.applied_at for r in by_id.values() if r.number > revision.number)
        is_current = revision.id == library.current.revision.id
        return revision.number, is_current, is_in_order, revision in stored, revision.applied_at

    return sorted(by_id.values(), key=get_order)


async def find_revision(sync: RevisionSync, number: int) -> Revision:
    """Return the revision with this number, or raise UsageError."""
    known = {revision.number: revision for revision in await list_revisions(sync)}
    if number not in known:
        raise UsageError(f"there is no revision {number}; there are: {', '.join(map(str, known))}")
    return known[number]


async def describe_revisions(sync: RevisionSync, request: HistoryRequest) -> list[RevisionJson]:
    """Describe revisions, each with its changes from the previous one in the list.

    A replaced one precedes none. Those that the request names also have their text.
    """
    known = await list_revisions(sync)
    revisions = [await find_revision(sync, number) for number in request.numbers[:2]] or known
    return await asyncio.to_thread(list, _describe(sync, revisions, known, with_text=bool(request.numbers)))


def _describe(
    sync: RevisionSync, revisions: Sequence[Revision], known: Sequence[Revision], *, with_text: bool
) -> Iterator[RevisionJson]:
    previous = None
    valid = {revision.number: revision.id for revision in revisions}
    renderer = sync.library.renderer
    for revision in revisions:
        cluster = None
        warnings: tuple[str, ...] = ()
        redact_own: Redact = str
        with contextlib.suppress(UsageError):
            cluster = renderer.parse_revision(revision)
            redact_own = create_redactor(cluster, renderer.file, ())
            warnings = renderer.parse_file(revision, name_revision(revision.id)).warnings if with_text else ()
        described: RevisionJson = {
            "id": revision.id,
            "number": revision.number,
            "applied_by": revision.applied_by,
            "applied_at": revision.applied_at,
            "scripts_edited": revision.scripts_changed_in == revision.number,
            "changes": [format_config_change(change) for change in diff_clusters(previous, cluster)]
            if previous and cluster
            else None,
            "api_keys": [],
        }
        if previous and cluster:
            earlier = [each for each in known if each.number < revision.number]
            described["api_keys"] = list(
                compare_keys(renderer, previous, cluster, earlier, sync.library.loaded.values())
            )
        if with_text:
            described["text"] = redact_yaml(redact_yaml(revision.text, redact_own), sync.node_state.redact)
            described["warnings"] = [sync.node_state.redact(redact_own(line)) for line in warnings]
        yield described
        if revision.id == valid[revision.number]:
            previous = cluster
