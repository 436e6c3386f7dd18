"""Decide what a mount that does not answer means for the components that use it.

Their processes block, and continue when it answers again. A restart would not help: a blocked process may not even
end, and the next one would block too. So failing checks restart nothing, and starts wait. An exit is still an exit.
"""

from __future__ import annotations

from dataclasses import replace

from yrnode.model.cause import Cause, Reason
from yrnode.model.facts import ComponentView, Facts, MountOutage
from yrnode.model.lifecycle import ComponentState
from yrnode.model.message import Message

MAX_RECOVERY_S = 30.0
"""After an outage, checks may fail for as long as it has lasted, but at most for this long."""
MAX_EXCUSED_S = 1800.0
"""After this time the component is restarted: it may have another fault, which the outage hides."""
KILL_MARGIN_S = 2.0


def end_outage(outage: MountOutage, now: float) -> MountOutage:
    recovered_by = now + min(now - outage.since, MAX_RECOVERY_S)
    return replace(outage, ended_at=now, recovered_by=max(recovered_by, outage.recovered_by))


def list_outages(component: ComponentView, facts: Facts) -> list[MountOutage]:
    """Return the component's directories that do not answer now."""
    return [o for o in facts.mount_outages.values() if o.ended_at is None and component.name in o.components]


def find_blocking_mount(component: ComponentView, facts: Facts) -> Cause | None:
    """Return a cause if a present or recent outage explains that the component does not work."""
    for outage in facts.mount_outages.values():
        is_recent = outage.ended_at is None or facts.now < outage.recovered_by
        is_overdue = outage.ended_at is None and facts.now - outage.since >= MAX_EXCUSED_S
        if is_recent and not is_overdue and component.name in outage.components:
            detail = Message("for up to {:.0f} s", "最长 {:.0f} 秒", MAX_EXCUSED_S)
            return Cause(
                Reason.MOUNT_UNRESPONSIVE,
                Message("waits for {}; not restarted", "正在等待 {}；不会重启", outage),
                detail,
                component.name,
            )
    return None


def is_stop_blocked(component: ComponentView, facts: Facts) -> bool:
    """Whether its processes have got SIGKILL, but its stop cannot be completed before a mount answers."""
    is_overdue = facts.now - component.since > component.spec.stop_grace_s + KILL_MARGIN_S
    return component.state is ComponentState.STOPPING and is_overdue and bool(list_outages(component, facts))
