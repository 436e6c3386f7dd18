"""The meanings of the keys of an event. Its JSON is made from the fields of these records."""

from yrnode.interface.doc import Doc
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import Event
from yrnode.model.incident import Affected, Incident, IncidentSummary, NodeTime

RECORD_KEYS: dict[type, dict[str, Doc]] = {
    Event: {
        "seq": Doc("the number of the event. It increases also if the clock is changed, and jumps after a crash"),
        "at": Doc("its time, in seconds since 1970"),
        "target": Doc("the component, group, node or incident"),
        "type": Doc("what happened"),
        "reason": Doc("why, as one of the [reasons](events.md#reasons)", Reason),
        "message": Doc("the cause in words"),
        "detail": Doc("what was seen, such as the last line of a log"),
        "instance": Doc("the instance of the component"),
        "generation": Doc("the generation of the group"),
        "culprit": Doc("the component that caused it, unless that is the target"),
        "culprit_node": Doc("the node that caused it"),
        "incident": Doc("in the events of an incident, its summary"),
        "subject": Doc("the check of the node, the path of the mount, or the number of the NPU that has failed"),
    },
    IncidentSummary: {
        "incident": Doc("the incident, as all nodes have it"),
        "affected": Doc("what it has interrupted"),
        "duration_s": Doc("its length, so far"),
        "merged": Doc("other incidents with the same root cause"),
        "deadly_request": Doc("the ID and the client of the request that caused it, if known"),
        "phases": Doc("seconds from its beginning to each step of the recovery"),
    },
    Incident: {
        "name": Doc("`GROUP/GENERATION`, or `NODE/NUMBER` for a single component"),
        "began_at": Doc("when it began"),
        "culprits": Doc("the faults that caused it"),
        "certainty": Doc("how certain they are"),
        "is_final": Doc("false while only the first fault that was noticed is known"),
        "typical_start_s": Doc("how long the start usually takes"),
        "lost_node": Doc("the machine, if this is the incident of its loss"),
        "in_flight": Doc("requests in flight on the failed components; null if unknown"),
    },
    NodeTime: {
        "node": Doc("the node whose clock was read"),
        "wall": Doc("its time, in seconds since 1970"),
    },
    Affected: {
        "name": Doc("a group, or a single component"),
        "node": Doc("the node of that component"),
    },
    Cause: {
        "reason": Doc("the kind of the fault"),
        "message": Doc("what happened"),
        "detail": Doc("what was seen, such as the last line of a log"),
        "component": Doc("the component to which it happened"),
        "node": Doc("its node"),
        "failed_starts": Doc("how many starts of the group have failed in a row without a fault of a host"),
        "worked_s": Doc("for a start that was still working, the limit that it has reached"),
        "stalled_s": Doc("for a hang that may have been long work, the limit that it has reached"),
        "at_task_limit": Doc("the kernel has refused new threads at that time"),
        "exit_code": Doc("the exit code of the process"),
        "signal": Doc("the signal that killed the process"),
        "is_symptom": Doc("a fault of any other rank of the group has the same effect"),
        "still_answers": Doc("the ranks still serve requests that do not need the external cache"),
        "error": Doc("the name of the error in the output of a rank; `other` for an unknown one"),
    },
}
