"""Find the requests that one replica has failed and another one has accepted, and decide when that is proof.

The watch of the replicas and the traffic check of a rollout share these rules.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace

from yrnode.model.message import Message
from yrnode.policy.routing.recent_requests import SampledRequest
from yrnode.relay.protocol.error_kinds import ERROR_KINDS, MEDIA_DOWNLOAD, UNKNOWN_PATH
from yrnode.relay.protocol.outcome import AttemptOutcome
from yrnode.relay.protocol.request_record import COMPLETED, AttemptRecord

MIN_PROOF = 5
"""How many different requests are proof."""
MIN_LEAD = 4
"""An error may hit every replica by chance. So a faulty one must have it this many times as often as another."""
ADAPTERS = "the LoRA adapters loaded at run time"
RANK_ERROR = AttemptOutcome.RANK_ERROR.name.lower()
"""Unlike overload or the death of an engine, it is the response of a working rank to one request."""
NOT_FOUND = 404
_SERVER_ERROR = 500

Settings = Mapping[str, object]


@dataclass(frozen=True)
class Rejection:
    """One such request. If prefill has rejected it, both attempts name their prefill ranks."""

    request: SampledRequest
    rejected: AttemptRecord
    accepted: AttemptRecord

    @property
    def identity(self) -> str:
        """A key that is equal for equal requests to one relay. Only a request that was compared has a digest."""
        record = self.request.record
        return record.digest or f"{record.conversation} {record.size}"

    @property
    def is_server_error(self) -> bool:
        return self.rejected.outcome == RANK_ERROR

    @property
    def lacks_model(self) -> bool:
        return self.rejected.status == NOT_FOUND and self.rejected.error != UNKNOWN_PATH

    @property
    def flags(self) -> tuple[str, ...]:
        """The flags that are known to decide about this error."""
        kind = ERROR_KINDS.get(self.rejected.error)
        return kind.flags if kind else ()

    @property
    def description(self) -> str:
        return describe_error(self.rejected)


def describe_error(attempt: AttemptRecord) -> str:
    """Return the error in words, such as "status 404: the model does not exist". It has no text of the request."""
    kind = ERROR_KINDS.get(attempt.error)
    # The error event of a stream follows status 200.
    status = max(attempt.status, _SERVER_ERROR if attempt.outcome == RANK_ERROR else 0)
    return (
        Message("status {}: {}", "状态码 {}：{}", status, kind.description)
        if kind
        else Message("status {}", "状态码 {}", status)
    )


def list_rejections(requests: Iterable[SampledRequest]) -> list[Rejection]:
    """List them in the order of the requests. A download may fail on any replica by chance, so it is left out."""
    found = []
    for request in (each for each in requests if len(each.record.attempts) > 1):
        record = request.record
        if dispute := record.find_dispute():
            rejected, accepted = dispute
            if rejected.error != MEDIA_DOWNLOAD:
                found.append(Rejection(request, rejected, _select_stage(accepted, rejected)))
        elif record.outcome == COMPLETED:
            failed = [each for each in record.attempts if each.outcome == RANK_ERROR and each.group]
            found += (Rejection(request, each, _select_stage(record.attempts[-1], each)) for each in failed[:1])
    return found


def identify_requests(rejections: Iterable[Rejection]) -> list[str]:
    """Return the identity of each request. One hiccup of a rank fails many, so its errors count once in a second."""
    by_occasion = {}
    for position, each in enumerate(rejections):
        failed_at = each.request.record.time + each.rejected.began_s + each.rejected.duration_s
        by_occasion[each.is_server_error, int(failed_at) if each.is_server_error else position] = each.identity
    return list(by_occasion.values())


def count_different(rejections: Iterable[Rejection]) -> int:
    return len(set(identify_requests(rejections)))


def has_lead(own: Iterable[Rejection], usual: Iterable[Rejection]) -> bool:
    """Return whether chance does not explain a replica's errors. `usual`: the same errors of another replica."""
    return count_different(own) >= MIN_LEAD * count_different(usual)


def list_explanations(
    rejection: Rejection, own: Settings, other: Settings, models: Collection[str]
) -> tuple[str, ...]:
    """List the settings that may explain it. If its error names some of them, the others are left out.

    `own` and `models`: what the cluster file gives the rank that has rejected it.
    """
    if rejection.lacks_model:
        # No setting makes a rank deny a model that the cluster file gives it.
        model = rejection.request.record.model
        return () if not model or model in models else (ADAPTERS,)
    different = sorted(name for name in {*own, *other} if own.get(name) != other.get(name))
    return tuple([name for name in different if name in rejection.flags] or different)


def _select_stage(accepted: AttemptRecord, rejected: AttemptRecord) -> AttemptRecord:
    if rejected.prefill or not accepted.prefill:
        return accepted
    group = accepted.prefill_group
    return replace(accepted, rank=accepted.prefill, group=group, revision=accepted.prefill_revision, generation=0)
