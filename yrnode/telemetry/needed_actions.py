"""Determine the series of `yrnode_action_needed`: each incident and problem whose advice needs an operator."""

from __future__ import annotations

from typing import NamedTuple

from yrnode.explain.incidents import outlook
from yrnode.explain.incidents.overview import Overview
from yrnode.model.cause import Reason
from yrnode.model.snapshot import Snapshot

_COVERED_KINDS = {
    "YrnodeComponentFailed": (Reason.CONFIGURATION, Reason.DATA_CORRUPTED, Reason.RESTART_LIMIT),
    "YrnodeComponentHeld": (Reason.PORT_IN_USE, Reason.LEFTOVERS, Reason.TASK_LIMIT),
    "YrnodeDeployUnfinished": (Reason.WRONG_IMAGE, Reason.DEPLOY_UNFINISHED),
    "YrnodeDiskTrouble": (Reason.DISK_FULL, Reason.MOUNT_UNRESPONSIVE),
    "YrnodeDown": (Reason.NODE_LOST, Reason.DAEMON_ABSENT),
    "YrnodeEtcdRejectsWrites": (Reason.ETCD_FULL,),
    "YrnodeEtcdUnavailable": (Reason.ETCD_MEMBERS_LOST, Reason.ETCD_MOVED),
    "YrnodeNodeConflict": (Reason.NODE_CONFLICT,),
    "YrnodeNotServing": (Reason.NO_REMEDY, Reason.NOT_ROUTED),
    "YrnodeNotificationFails": (Reason.NOTIFY_FAILED,),
    "YrnodePausedForLong": (Reason.PAUSED,),
    "YrnodeResourceLow": (Reason.RESOURCE_LOW,),
    "YrnodeRestartsOften": (Reason.REPEATED_FAILURES,),
    "YrnodeVirtualIP": (Reason.VIRTUAL_IP,),
    "YrnodeWrongAnswers": (Reason.WRONG_ANSWERS, Reason.MODEL_COLLAPSED),
}
SPECIFIC_ALERTS = {kind: alert for alert, kinds in _COVERED_KINDS.items() for kind in kinds}
"""While that alert is pending or firing, the general one omits the problem. A new kind needs no entry."""
EXPIRY_ALERT = "YrnodeCertificateExpires"


class NeededAction(NamedTuple):
    """The labels of one series. An incident has only its name, so its alert outlasts a change of its obstacle."""

    incident: str = ""
    kind: str = ""
    problem_node: str = ""
    specific_alert: str = ""


def list_needed_actions(overview: Overview, snapshot: Snapshot) -> list[NeededAction]:
    """Return the incidents and problems that need an operator.

    A problem is left out if its advice is that of an incident.
    """
    found = []
    covered = set()
    for summary in overview.incidents:
        advice = outlook.build_outlook(summary, overview.problems, snapshot).advice
        if advice.action_needed:
            found.append(NeededAction(summary.incident.name))
            covered.add((advice.kind, advice.values["node"]))
    for problem in overview.problems:
        advice = outlook.advise_on_problem(problem, overview.problems, snapshot)
        # A problem that only waits for another one has the advice of that one.
        is_own = advice.kind is problem.cause.reason or not problem.cause.is_failure
        if advice.action_needed and is_own and (advice.kind, advice.values["node"]) not in covered:
            alert = EXPIRY_ALERT if problem.is_expiring else SPECIFIC_ALERTS.get(advice.kind, "")
            found.append(NeededAction("", advice.kind.value, problem.cause.node, alert))
    return list(dict.fromkeys(found))
