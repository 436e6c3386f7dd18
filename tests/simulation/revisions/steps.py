"""The moments of a change at which faults are injected."""

from enum import Enum


class Step(Enum):
    SAVED = "apply: the text is on the disk"
    STORED = "apply: the text is in etcd, and the answer on its way"
    LOADED = "apply: a node has made the revision its current one"
    REQUESTED = "rollout: the request is on one node"
    PUBLISHED = "rollout: the request is in etcd"
    DRAINING = "rollout: the drain has begun"
    DRAINED = "rollout: the drain has ended"
    WITHDRAWN = "rollout: the withdrawal is in etcd"
    STOPPING = "rollout: the record has the new revision"
    CLEAN = "rollout: a node is clean"
    STARTING = "rollout: the group starts"
    READY = "rollout: a node is ready"
    FAILED = "return: a process of the faulty revision has exited"
    RETURN_STOPPING = "return: the record has the good revision"
    RETURN_CLEAN = "return: a node is clean"
    RETURN_STARTING = "return: the group starts"


RETURN_STEPS = (Step.FAILED, Step.RETURN_STOPPING, Step.RETURN_CLEAN, Step.RETURN_STARTING)
DRAIN_STEPS = (Step.DRAINING, Step.DRAINED, Step.WITHDRAWN)
