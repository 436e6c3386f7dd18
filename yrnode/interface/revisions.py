"""Revisions of the cluster file, and their rollouts."""

from typing import Annotated, Any

from typing_extensions import NotRequired, TypedDict

from yrnode.interface.doc import Doc
from yrnode.interface.spares import SparesJson
from yrnode.model.flag_check import FlagResult
from yrnode.model.lifecycle import Tier
from yrnode.model.rollout_target import RolloutProgress


class ChangeJson(TypedDict):
    key: Annotated[str, Doc("the key of the cluster file, such as `groups.serve.args.dtype`")]
    old_value: Annotated[Any, Doc("the previous value, redacted; null if the key was not set")]
    new_value: Annotated[Any, Doc("the new value")]


class ChangeEffectJson(ChangeJson):
    effect: Annotated[str, Doc("what must restart for the change to take effect")]


class FlagCheckJson(TypedDict):
    node: Annotated[str, Doc("the node whose vLLM checks the flags")]
    result: Annotated[str, Doc("the result", FlagResult)]
    detail: Annotated[str, Doc("why vLLM rejects the flags, or could not validate them")]


ReturnJson = TypedDict(
    "ReturnJson",
    {
        "from": Annotated[int, Doc("the revision that has failed")],
        "reason": Annotated[str, Doc("why the revision failed")],
    },
)


class TargetJson(TypedDict):
    name: Annotated[str, Doc("a group, `cache`, `router`, `etcd` or `service/<name>`")]
    node: Annotated[str, Doc("the target's node; only for an etcd member or a service")]
    tier: Annotated[str, Doc("the target's tier, which determines the rollout order", Tier)]
    needed_by: Annotated[list[str], Doc("for a service, the groups that need it in the current revision")]
    revision: Annotated[int, Doc("the running revision")]
    good: Annotated[int | None, Doc("the last good revision, which a failed rollout rolls back to")]
    attempt: Annotated[int, Doc("the number of the target's last rollout")]
    progress: Annotated[str, Doc("the progress of the target's rollout", RolloutProgress)]
    is_progressing: Annotated[bool, Doc("the group is starting, and has lately read weights or advanced a bar")]
    pending: Annotated[bool, Doc("the target needs a rollout to match the current revision")]
    removed: Annotated[bool, Doc("the current revision no longer has the target, or no longer on this node")]
    changes: Annotated[list[ChangeJson], Doc("the changes that a rollout would make")]
    flags: Annotated[FlagCheckJson | None, Doc("vLLM's check of the pending flags")]
    returned: Annotated[
        ReturnJson | None, Doc("the rollback, if the current revision's settings failed on this target")
    ]
    withdrawn: Annotated[str, Doc("why the target's rollout was withdrawn")]
    failed_on: Annotated[str, Doc("a replica, or this target on another node, on which the same change has failed")]
    rejection: Annotated[str, Doc("why a rollout of the target would be rejected now")]
    rejected_by: Annotated[list[str], Doc("the nodes that the rollout needs, but that reject the revision")]
    fenced_nodes: Annotated[
        list[str], Doc("the fenced nodes that the target needs; if there are any, a rollout skips the target")
    ]


class NoticeJson(TypedDict):
    kind: Annotated[str, Doc("the kind of notice, such as `pending`, `rejected` or `returned` (rolled back)")]
    target: Annotated[str, Doc("the target that the notice refers to")]
    nodes: Annotated[list[str], Doc("the nodes that the notice refers to")]
    text: Annotated[str, Doc("the notice in one line")]
    values: Annotated[dict[str, Any], Doc("the values of the placeholders in the text, for translations")]
    details: Annotated[list[str], Doc("the first reasons and changed keys")]
    omitted: Annotated[int, Doc("the number of details that were omitted")]
    commands: Annotated[list[str], Doc("suggested commands to run on this node")]
    remote_commands: Annotated[dict[str, list[str]], Doc("suggested commands to run on other nodes, keyed by node")]


class ConfigJson(TypedDict):
    revision: Annotated[int, Doc("the number of the current revision")]
    id: Annotated[str, Doc("the ID of the current revision")]
    waiting_for: Annotated[str, Doc("what a node without a revision waits for")]
    blocker: Annotated[str, Doc("why the configuration cannot be changed now")]
    rejected: Annotated[dict[str, str], Doc("why a node rejects the revision, keyed by node")]
    unapplied_files: Annotated[list[str], Doc("nodes whose cluster file was edited, but not applied")]
    unused_nodes: Annotated[list[str], Doc("nodes that are registered, but have no role in the cluster")]
    image: Annotated[str, Doc("the image that the current revision names")]
    images: Annotated[
        dict[str, str], Doc("the image of the container that `deploy` created, keyed by registered node")
    ]
    replicas: Annotated[list[str], Doc("groups that are replicas of each other: the first entry of `replica_sets`")]
    replica_sets: Annotated[list[list[str]], Doc("one list of replicas for each role and model behind the router")]
    notes: Annotated[list[str], Doc("notes on cluster files that were not applied")]
    generated_key_file: NotRequired[
        Annotated[str, Doc("the file on this node in which root reads the generated API key, if a group uses that")]
    ]
    targets: Annotated[list[TargetJson], Doc("the revision and rollout state of each target")]
    spares: Annotated[SparesJson, Doc("the spare nodes, and the replacements that are in effect or due")]
    notices: Annotated[list[NoticeJson], Doc("notices about the configuration, the most urgent first")]


class RevisionJson(TypedDict):
    id: Annotated[str, Doc("the ID of the revision")]
    number: Annotated[int, Doc("the revision number")]
    applied_by: Annotated[str, Doc("the user who applied the revision, and on which node")]
    applied_at: Annotated[float, Doc("when the revision was applied, as Unix time")]
    scripts_edited: Annotated[bool, Doc("the revision includes an edit of an `env_from` script")]
    changes: Annotated[list[ChangeJson] | None, Doc("the differences from the previous valid revision in the list")]
    api_keys: Annotated[list[str], Doc("the API keys that these differences add, bring back or remove, as text")]
    text: NotRequired[Annotated[str, Doc("the cluster file, redacted; not in the history")]]
    warnings: NotRequired[
        Annotated[list[str], Doc("warnings about suspicious values, with their lines; not in the history")]
    ]


class ComparedRevisionJson(TypedDict):
    id: Annotated[str, Doc("the ID of the revision")]
    applied_by: Annotated[str, Doc("the user who applied the revision, and on which node")]
    applied_at: Annotated[float, Doc("when the revision was applied, as Unix time")]
    mod_revision: Annotated[int, Doc("etcd's `mod_revision` for the write that stored the revision")]
    number: Annotated[int, Doc("the number of the revision")]


class ComparisonJson(TypedDict):
    """The answer to a dry run, and to a file that changes nothing."""

    file: Annotated[str, Doc("the name of the file")]
    changed: Annotated[bool, Doc("the file differs from the current revision")]
    revision: Annotated[int, Doc("the revision number that the file has or would get")]
    compared: Annotated[ComparedRevisionJson | None, Doc("the revision that was current")]
    changes: Annotated[list[ChangeEffectJson], Doc("the changed keys")]
    warnings: Annotated[
        list[str], Doc("warnings about suspicious values and rollout risks, and how to avoid an outage")
    ]
    replacements: Annotated[list[str], Doc("the node replacements that this file keeps or cancels")]
    older_revision: Annotated[int | None, Doc("the previous revision that has the same text as the file")]


class NodeAnswersJson(TypedDict):
    accepted: Annotated[list[str], Doc("nodes that accept the revision")]
    rejected: Annotated[dict[str, str], Doc("why a node rejects the revision, keyed by node")]
    unanswered: Annotated[list[str], Doc("nodes that are absent or still checking")]


class AppliedJson(ComparisonJson, NodeAnswersJson):
    pass


class RolloutPlanJson(TypedDict):
    target: Annotated[str, Doc("the target that restarts")]
    joined: Annotated[dict[str, str], Doc("groups that are rolled out together with the target, and why")]
    interrupted: Annotated[list[str], Doc("serving groups that restart")]
    substitutes: Annotated[list[str], Doc("replicas that serve during the rollout")]
    has_outage: Annotated[bool, Doc("the rollout causes an outage")]
    typical_s: Annotated[float | None, Doc("the typical startup time")]
    node: Annotated[str, Doc("the target's node; only for an etcd member or a service")]
    outage: Annotated[str, Doc("a description of the outage")]
    waiting_for: Annotated[list[str], Doc("unfinished checks; the rollout is requested only after they finish")]
    attempt: Annotated[int, Doc("the number of the rollout request; 0 if none was made")]
    drain_s: Annotated[float, Doc("the drain timeout for in-flight requests")]
    warnings: Annotated[list[str], Doc("warnings about risks and rollback, and how to avoid an outage")]
    seq: NotRequired[Annotated[int, Doc("the sequence number of the request's event")]]
    save_error: NotRequired[Annotated[str, Doc("why the request could not be saved; it is lost if yrnode restarts")]]
