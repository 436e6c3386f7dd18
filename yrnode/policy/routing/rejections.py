"""Find the requests that one replica has rejected and another one has accepted."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.relay.records.error_kinds import ERROR_KINDS, MEDIA_DOWNLOAD
from yrnode.relay.records.record import AttemptRecord


@dataclass(frozen=True)
class Rejection:
    """One such request. If prefill has rejected it, both attempts name their prefill ranks."""

    request: SampledRequest
    rejected: AttemptRecord
    accepted: AttemptRecord

    @property
    def digest(self) -> str:
        """It is equal for equal requests to one relay."""
        return self.request.record.digest

    @property
    def flags(self) -> tuple[str, ...]:
        """The flags that are known to decide about this error."""
        kind = ERROR_KINDS.get(self.rejected.error)
        return kind.flags if kind else ()

    @property
    def description(self) -> str:
        """Such as "status 404: the model does not exist". It has no text of the request."""
        kind = ERROR_KINDS.get(self.rejected.error)
        status = f"status {self.rejected.status}"
        return f"{status}: {kind.description}" if kind else status


def list_rejections(requests: Iterable[SampledRequest]) -> list[Rejection]:
    """List them in the order of the requests. A download may fail on any replica by chance, so it is left out."""
    found = []
    for request in requests:
        if dispute := request.record.find_dispute():
            rejected, accepted = dispute
            if rejected.error != MEDIA_DOWNLOAD:
                found.append(Rejection(request, rejected, _select_stage(accepted, rejected)))
    return found


def _select_stage(accepted: AttemptRecord, rejected: AttemptRecord) -> AttemptRecord:
    if rejected.prefill or not accepted.prefill:
        return accepted
    group = accepted.prefill_group
    return replace(accepted, rank=accepted.prefill, group=group, revision=accepted.prefill_revision, generation=0)
