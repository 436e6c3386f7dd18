"""The meanings of the keys of an event. Its JSON is made from the fields of these records."""

from yrnode.interface.doc import Doc
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import Event
from yrnode.model.incident import Affected, Incident, IncidentSummary, NodeTime

RECORD_KEYS: dict[type, dict[str, Doc]] = {
    Event: {
        "seq": Doc("the sequence number. It increases even if the clock is changed, and has a gap after a crash"),
        "at": Doc("the timestamp, as Unix time"),
        "target": Doc("the component, group, node or incident"),
        "type": Doc("the event type"),
        "reason": Doc("the [reason](events.md#reasons) code", Reason),
        "message": Doc("a human-readable description of the cause"),
        "detail": Doc("diagnostic details, such as the last log line"),
        "instance": Doc("the component's instance ID"),
        "generation": Doc("the generation of the group"),
        "culprit": Doc("the root-cause component, unless that is the target"),
        "culprit_node": Doc("the node of the root cause"),
        "incident": Doc("the incident's summary; only in incident events"),
        "subject": Doc("the failed node check, mount path or NPU number"),
    },
    IncidentSummary: {
        "incident": Doc("the incident record that all nodes share"),
        "affected": Doc("the groups and components that the incident interrupted"),
        "duration_s": Doc("the duration so far"),
        "merged": Doc("other incidents with the same root cause"),
        "deadly_request": Doc("the ID and client of the poison request that caused the incident, if known"),
        "phases": Doc("seconds from the start of the incident to each recovery phase"),
    },
    Incident: {
        "name": Doc("`GROUP/GENERATION`, or `NODE/NUMBER` for a single component"),
        "began_at": Doc("when the incident began"),
        "culprits": Doc("the root causes"),
        "certainty": Doc("how certain the root causes are"),
        "is_final": Doc("false while only the first detected fault is known"),
        "typical_start_s": Doc("the typical startup time"),
        "lost_node": Doc("the lost node, if the incident is a node failure"),
        "in_flight": Doc("requests in flight on the failed components; null if unknown"),
    },
    NodeTime: {
        "node": Doc("the node whose clock was read"),
        "wall": Doc("the timestamp, as Unix time"),
    },
    Affected: {
        "name": Doc("a group, or a single component"),
        "node": Doc("the component's node"),
    },
    Cause: {
        "reason": Doc("the reason code of the fault"),
        "message": Doc("a description of the fault"),
        "detail": Doc("diagnostic details, such as the last log line"),
        "component": Doc("the affected component"),
        "node": Doc("the component's node"),
        "failed_starts": Doc("the group's consecutive failed starts that were not caused by a host fault"),
        "worked_s": Doc("the startup timeout that expired, if the start was still using CPU time or a disk"),
        "stalled_s": Doc("the stall limit that expired, if the hang may have been a long engine step"),
        "variant": Doc("a special case of the reason that has its own advice"),
        "at_task_limit": Doc("the kernel was refusing new threads when the fault occurred"),
        "exit_code": Doc("the exit code of the process"),
        "signal": Doc("the signal that killed the process"),
        "is_symptom": Doc("the fault may be only a symptom of a fault in another rank of the group"),
        "still_answers": Doc("the ranks still serve requests that do not need the external cache"),
        "error": Doc("the name of the error in the output of a rank; `other` for an unknown one"),
    },
}
