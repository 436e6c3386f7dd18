"""Withdraw a rollout or a rollback during its drain if no other group serves any more.

Its group then returns to the router, because one that fails some requests is better than none.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from yrnode.model.action import Catch, PublishRequest
from yrnode.model.cause import Reason
from yrnode.model.cluster import RestartRequest
from yrnode.model.derived import derive_once
from yrnode.model.facts import Facts
from yrnode.model.group import GroupState, Phase
from yrnode.model.limits import END
from yrnode.model.message import Message
from yrnode.model.revision import RolloutRequest
from yrnode.model.terms import name_operation
from yrnode.policy.cluster import operator_requests, writes
from yrnode.policy.cluster.protocol import describe_mismatch
from yrnode.policy.components.phase import describe_unready_nodes
from yrnode.policy.ranks.rank_faults import list_rank_faults

_NO_SUBSTITUTE = Message("no other group serves any more", "已没有其他组在提供服务")


def is_serving(name: str, facts: Facts) -> bool:
    """Whether all nodes of the group have reported that they are ready."""
    record = operator_requests.get_group_record(name, facts)
    layout = facts.group_layouts.get(name)
    if record is None or layout is None or record.state is not GroupState.RUNNING or record.recovery.is_active:
        return False
    # The cache also works without the workers that are stopped or fenced.
    reports = facts.cluster.phase_reports(name)
    stopped = {node for node, report in reports.items() if report.phase is Phase.STOPPED}
    excused = stopped | facts.cluster.fences.keys() if layout.is_cache else set(record.recovery.vacated_nodes)
    return not describe_unready_nodes(layout.node_set - excused, reports, record.generation)


def list_substitutes(groups: Collection[str], facts: Facts) -> list[str]:
    """Return the replicas that serve while these groups restart. There are none if one of them would have none."""
    leaving = set(groups)
    staying = _collect_staying_replicas(facts) - leaving
    layout = facts.router_layout
    pools = dict.fromkeys(layout.get_pool(name) for name in groups if name in layout.groups)
    found = [[name for name in pool if name in staying] for pool in pools]
    return [name for names in found for name in names] if all(found) else []


@derive_once
def _collect_staying_replicas(facts: Facts) -> frozenset[str]:
    restarts = operator_requests.find_requested_restarts(facts)
    leaving = {*restarts, *(name for restart in restarts.values() for name in restart.coupled_groups)}
    return frozenset(name for name in facts.router_layout.replicas if _keeps_serving(name, facts)) - leaving


def _keeps_serving(name: str, facts: Facts) -> bool:
    if not is_serving(name, facts) or operator_requests.is_stopped(name, facts):
        return False
    if any(cause.reason is Reason.MODEL_COLLAPSED for cause in list_rank_faults(name, facts)):
        # It would return to the router, and get all clients.
        return False
    targets = (name, *facts.group_layouts[name].nodes)
    return not operator_requests.find_draining_targets(targets, facts.operator_requests)


def must_withdraw(name: str, rollout: RolloutRequest, facts: Facts) -> bool:
    return rollout.avoids_outage and not list_substitutes((name, *rollout.joined_groups), facts)


def decide_withdrawals(facts: Facts, catch: Catch) -> Iterator[PublishRequest]:
    if not facts.cluster_synced or not facts.records_restored or describe_mismatch(facts):
        return
    for name, rollout in operator_requests.find_requested_rollouts(facts).items():
        with catch(f"rollout of {name}"):
            yield from filter(None, [_decide_withdrawal(name, rollout, facts)])
    for name, restart in operator_requests.find_requested_restarts(facts).items():
        if restart.failure:
            with catch(f"rollback of {name}"):
                yield from filter(None, [_decide_rollback_withdrawal(name, restart, facts)])


def _decide_withdrawal(name: str, rollout: RolloutRequest, facts: Facts) -> PublishRequest | None:
    """Withdraw a rollout that would cause an outage.

    Its attempt is set back, or the next fault would roll out the revision.
    """
    if not _may_withdraw(name, facts) or not must_withdraw(name, rollout, facts):
        return None
    return _withdraw(name, "rollout", replace(rollout, attempt=0, withdrawn=_NO_SUBSTITUTE), facts)


def _decide_rollback_withdrawal(name: str, restart: RestartRequest, facts: Facts) -> PublishRequest | None:
    """Withdraw a rollback that is still draining, if no other replica serves.

    After the drain, the group would restart without the request too, but with the same revision.
    """
    if not _may_withdraw(name, facts) or facts.groups[name].restart_request is not None:
        return None
    has_substitutes = list_substitutes((name, *restart.coupled_groups), facts)
    return None if has_substitutes else _withdraw(name, "rollback", None, facts)


def _may_withdraw(name: str, facts: Facts) -> bool:
    is_stored = facts.operator_requests[name] == facts.cluster.operator_requests.get(name)
    return name in facts.groups and is_stored and name not in facts.pending_writes


def _withdraw(name: str, kind: str, rollout: RolloutRequest | None, facts: Facts) -> PublishRequest:
    request = facts.operator_requests[name]
    reason = Message("{} withdrawn: {}", "{}已撤回：{}", name_operation(kind), _NO_SUBSTITUTE)
    request = replace(request, seq=(request.seq + 1) % END, reason=reason, restart=None, rollout=rollout)
    return writes.publish_request(name, request, facts.cluster)
