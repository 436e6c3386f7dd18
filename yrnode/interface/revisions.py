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
    old_value: Annotated[Any, Doc("its previous value, redacted; null if it was not set")]
    new_value: Annotated[Any, Doc("its later value")]


class ChangeEffectJson(ChangeJson):
    effect: Annotated[str, Doc("what has to restart for it")]


class FlagCheckJson(TypedDict):
    node: Annotated[str, Doc("the node whose vLLM checks the flags")]
    result: Annotated[str, Doc("the result", FlagResult)]
    detail: Annotated[str, Doc("why vLLM rejects them, or could not check them")]


ReturnJson = TypedDict(
    "ReturnJson",
    {"from": Annotated[int, Doc("the revision that has failed")], "reason": Annotated[str, Doc("how it has failed")]},
)


class TargetJson(TypedDict):
    name: Annotated[str, Doc("a group, `cache`, `router`, `etcd` or `service/<name>`")]
    node: Annotated[str, Doc("the node, for a member of etcd or a service")]
    tier: Annotated[str, Doc("its place in the order of a rollout", Tier)]
    needed_by: Annotated[list[str], Doc("for a service, the groups that need it in the current revision")]
    revision: Annotated[int, Doc("the revision that it runs")]
    good: Annotated[int | None, Doc("the revision to roll back to if it fails")]
    attempt: Annotated[int, Doc("the number of its last rollout")]
    progress: Annotated[str, Doc("how far it has come with its revision", RolloutProgress)]
    pending: Annotated[bool, Doc("its processes differ from those of the current revision")]
    removed: Annotated[bool, Doc("the current revision does not have it, or not on this node")]
    changes: Annotated[list[ChangeJson], Doc("what a rollout would change")]
    flags: Annotated[FlagCheckJson | None, Doc("vLLM's check of the pending flags")]
    returned: Annotated[ReturnJson | None, Doc("set if it was rolled back from the current settings")]
    withdrawn: Annotated[str, Doc("why its rollout was withdrawn")]
    failed_on: Annotated[str, Doc("a replica, or this target on another node, on which the same change has failed")]
    rejection: Annotated[str, Doc("why its rollout would be rejected now")]
    rejected_by: Annotated[list[str], Doc("the nodes that its rollout needs, and that reject the revision")]
    fenced_nodes: Annotated[list[str], Doc("the fenced nodes that it needs; a rollout then goes on without it")]


class NoticeJson(TypedDict):
    kind: Annotated[str, Doc("what is open, such as `pending`, `rejected` or `returned`")]
    target: Annotated[str, Doc("the target that it is about")]
    nodes: Annotated[list[str], Doc("the nodes that it is about")]
    text: Annotated[str, Doc("the notice in one line")]
    values: Annotated[dict[str, Any], Doc("the names and numbers in the text, for translations")]
    details: Annotated[list[str], Doc("the first reasons and changed keys")]
    omitted: Annotated[int, Doc("the number of further details")]
    commands: Annotated[list[str], Doc("what to run next on this node")]
    remote_commands: Annotated[dict[str, list[str]], Doc("by other node, what to run only there")]


class ConfigJson(TypedDict):
    revision: Annotated[int, Doc("the number of the current revision")]
    id: Annotated[str, Doc("its ID")]
    waiting_for: Annotated[str, Doc("what a node without a revision waits for")]
    blocker: Annotated[str, Doc("why nothing can be changed now")]
    rejected: Annotated[dict[str, str], Doc("by node, why it rejects the revision")]
    unapplied_files: Annotated[list[str], Doc("nodes whose cluster file was edited, but not applied")]
    unused_nodes: Annotated[list[str], Doc("nodes that are present, but have no part in the cluster")]
    image: Annotated[str, Doc("the image that the current revision names")]
    images: Annotated[dict[str, str], Doc("by present node, the image of the container that `deploy` has created")]
    replicas: Annotated[list[str], Doc("groups that can serve in place of each other: the first of `replica_sets`")]
    replica_sets: Annotated[list[list[str]], Doc("such groups for each role and model behind the router")]
    notes: Annotated[list[str], Doc("remarks on files that were not applied")]
    targets: Annotated[list[TargetJson], Doc("what each target runs")]
    spares: Annotated[SparesJson, Doc("the spare nodes, and the replacements that are in effect or due")]
    notices: Annotated[list[NoticeJson], Doc("what is open, the most urgent first")]


class RevisionJson(TypedDict):
    id: Annotated[str, Doc("the ID of the revision")]
    number: Annotated[int, Doc("its number")]
    applied_by: Annotated[str, Doc("the user and the node that applied it")]
    applied_at: Annotated[float, Doc("when, in seconds since 1970")]
    scripts_edited: Annotated[bool, Doc("a script of `env_from` was edited for it")]
    changes: Annotated[list[ChangeJson] | None, Doc("the differences from the previous valid one in the list")]
    text: NotRequired[Annotated[str, Doc("the cluster file, redacted; not in the history")]]
    warnings: NotRequired[Annotated[list[str], Doc("its doubtful values, each with its line; not in the history")]]


class ComparedRevisionJson(TypedDict):
    id: Annotated[str, Doc("the ID of the revision")]
    applied_by: Annotated[str, Doc("the user and the node that applied it")]
    applied_at: Annotated[float, Doc("when, in seconds since 1970")]
    mod_revision: Annotated[int, Doc("etcd's number of that write")]
    number: Annotated[int, Doc("the number of the revision")]


class ComparisonJson(TypedDict):
    """The answer to a dry run, and to a file that changes nothing."""

    file: Annotated[str, Doc("the name of the file")]
    changed: Annotated[bool, Doc("it differs from the current revision")]
    revision: Annotated[int, Doc("the number that it has or would get")]
    compared: Annotated[ComparedRevisionJson | None, Doc("the revision that was current")]
    changes: Annotated[list[ChangeEffectJson], Doc("the changed keys")]
    warnings: Annotated[list[str], Doc("doubtful values, risks of the rollouts, and how to avoid an outage")]
    replacements: Annotated[list[str], Doc("which replacements of nodes remain with this file, and which end")]
    older_revision: Annotated[int | None, Doc("the previous revision that has the same text as the file")]


class NodeAnswersJson(TypedDict):
    accepted: Annotated[list[str], Doc("nodes that accept the revision")]
    rejected: Annotated[dict[str, str], Doc("by node, why it rejects the revision")]
    unanswered: Annotated[list[str], Doc("nodes that are absent or still checking")]


class AppliedJson(ComparisonJson, NodeAnswersJson):
    pass


class RolloutPlanJson(TypedDict):
    target: Annotated[str, Doc("what restarts")]
    joined: Annotated[dict[str, str], Doc("groups that change too, with the reason")]
    interrupted: Annotated[list[str], Doc("serving groups that restart")]
    substitutes: Annotated[list[str], Doc("groups that serve meanwhile")]
    has_outage: Annotated[bool, Doc("requests fail for a while")]
    typical_s: Annotated[float | None, Doc("how long such a start usually takes")]
    node: Annotated[str, Doc("the node, for a member of etcd or a service")]
    outage: Annotated[str, Doc("the outage in words")]
    waiting_for: Annotated[list[str], Doc("checks that have not finished; until then nothing is requested")]
    attempt: Annotated[int, Doc("the number of the request; 0 if none was made")]
    drain_s: Annotated[float, Doc("how long ranks may finish their requests")]
    warnings: Annotated[list[str], Doc("risks, the way back, and how to avoid an outage")]
    seq: NotRequired[Annotated[int, Doc("the number of the request's event")]]
    save_error: NotRequired[Annotated[str, Doc("why the request would be lost if yrnode restarted")]]
