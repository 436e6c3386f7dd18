"""What commands print with `-o json`, unless it is an answer of the daemon."""

from typing import Annotated

from typing_extensions import NotRequired, TypedDict

from yrnode.interface.cache import CacheJson, HitRatesJson
from yrnode.interface.control import DrainImpactJson
from yrnode.interface.doc import Doc
from yrnode.interface.revisions import AppliedJson, ChangeEffectJson, ChangeJson, ComparisonJson, RolloutPlanJson
from yrnode.interface.status import ComponentSummaryJson, ErrorJson
from yrnode.interface.traffic import EndpointJson
from yrnode.model.lifecycle import Tier


class FindingJson(TypedDict):
    name: Annotated[str, Doc("what was checked")]
    severity: Annotated[str, Doc("the result", ("good", "not here", "expected", "warning", "blocker"))]
    message: Annotated[str, Doc("what was found")]
    needed: Annotated[str, Doc("what is needed instead")]
    advice: Annotated[str, Doc("what helps")]
    command: NotRequired[Annotated[str, Doc("a shell command that fixes it; only releases before 0.5.0 have one")]]
    note: NotRequired[Annotated[str, Doc("how a blocker can be made a warning, or why it has become one")]]


class FileCheckJson(TypedDict):
    """The result for a file with errors."""

    ok: Annotated[bool, Doc("yrnode can run")]
    file: Annotated[str, Doc("the cluster file")]
    errors: Annotated[list[str], Doc("its errors")]
    host: Annotated[list[str], Doc("the blockers on this host, one line each")]
    checks: Annotated[list[FindingJson], Doc("all findings about this host")]


class HostCheckJson(FileCheckJson):
    notes: Annotated[list[str], Doc("remarks, such as on proxy variables")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    nodes: Annotated[list[str], Doc("its nodes")]
    groups: Annotated[list[str], Doc("its groups")]


class CertificatesJson(TypedDict):
    directory: Annotated[str, Doc("where the CA and all files are")]
    valid_until: Annotated[str, Doc("the last day of the CA")]
    copy: Annotated[dict[str, str], Doc("by node, the command that copies its files")]


class WrittenFilesJson(TypedDict):
    files: Annotated[list[str], Doc("their paths")]


class InitJson(TypedDict):
    file: Annotated[str, Doc("the new cluster file")]
    notes: Annotated[list[str], Doc("what was chosen, and why")]
    blockers: Annotated[list[str], Doc("what the hosts still lack, one line each")]


class ContainerRoundJson(TypedDict):
    nodes: Annotated[list[str], Doc("the nodes that are drained together")]
    groups: Annotated[list[str], Doc("the groups that must serve in the new containers")]
    outages: Annotated[list[str], Doc("what fails meanwhile")]


class DeploymentJson(TypedDict):
    rounds: Annotated[list[ContainerRoundJson], Doc("the order in which containers are replaced")]
    steps: Annotated[dict[str, list[str]], Doc("by node, what the plan does there")]
    changes: Annotated[list[ChangeEffectJson], Doc("how the file differs from the running revision")]
    warnings: Annotated[list[str], Doc("of the checks and of the plan")]
    left_out: Annotated[dict[str, str], Doc("by fenced or replaced node, why the deployment goes on without it")]
    endpoints: Annotated[list[EndpointJson], Doc("for clients; empty after a dry run")]
    max_model_len: Annotated[dict[str, int], Doc("by serving group, the most tokens of one request")]


class AdditionsJson(TypedDict):
    argv: Annotated[list[str], Doc("further arguments")]
    env: Annotated[dict[str, str], Doc("further variables")]


class RenderedComponentJson(TypedDict):
    name: Annotated[str, Doc("the name of the component")]
    tier: Annotated[str, Doc("its layer", Tier)]
    user: Annotated[str | None, Doc("its user, if that is not yrnode's")]
    argv: Annotated[list[str], Doc("its command line, redacted")]
    env: Annotated[dict[str, str], Doc("its variables, redacted")]
    added_at_start: Annotated[AdditionsJson, Doc("what depends on the instance and on this host")]
    directory: Annotated[str, Doc("its working directory")]
    unset: Annotated[list[str], Doc("variables that it does not inherit")]
    files: Annotated[dict[str, str], Doc("by path, the files that are written for it")]
    after: Annotated[
        list[str], Doc("the components before it in the order of a start. It waits for those that it needs")
    ]


class RenderedNodeJson(TypedDict):
    node: Annotated[str, Doc("the name of the node")]
    components: Annotated[list[RenderedComponentJson], Doc("its components")]


class ImportNoteJson(TypedDict):
    file: Annotated[str, Doc("the script")]
    line: Annotated[int | None, Doc("the number of the line")]
    text: Annotated[str, Doc("its text in the script")]
    reason: Annotated[str, Doc("why it is not in the cluster file")]


class IntendedDifferenceJson(TypedDict):
    text: Annotated[str, Doc("the kind of process, and its flag or variable")]
    reason: Annotated[str, Doc("what yrnode does instead")]


class ImportJson(TypedDict):
    file: Annotated[str, Doc("the text of the cluster file")]
    dropped: Annotated[list[ImportNoteJson], Doc("what is not needed with yrnode")]
    not_read: Annotated[list[ImportNoteJson], Doc("what was not understood")]
    unresolved: Annotated[list[ImportNoteJson], Doc("what you have to decide, with all unintended differences")]
    read: Annotated[list[ImportNoteJson], Doc("the files that were read although they were not given")]
    next: Annotated[list[str], Doc("the steps before the first start")]
    compared: Annotated[int, Doc("how many processes of the scripts were compared with those of the file")]
    intended: Annotated[list[IntendedDifferenceJson], Doc("the intended differences that occurred")]


class UnknownStatusJson(ErrorJson):
    """While the daemon does not answer."""

    ready: Annotated[bool, Doc("false")]


class LogLineJson(TypedDict):
    name: Annotated[str, Doc("the component")]
    line: Annotated[str, Doc("one line of its output, redacted")]


class RolloutJson(TypedDict):
    revision: Annotated[int, Doc("the current revision")]
    changed: Annotated[bool, Doc("a target has restarted, or would")]
    steps: Annotated[list[RolloutPlanJson], Doc("the plan for each target, in order")]
    skipped: Annotated[list[str], Doc("targets that were left out because this revision has failed")]
    left_out: Annotated[dict[str, list[str]], Doc("by target that was left out, the fenced nodes that it needs")]


_Rollout = Annotated[RolloutJson, Doc("the result of `--rollout`")]


class ComparedFileJson(ComparisonJson):
    rollout: NotRequired[_Rollout]


class AppliedFileJson(AppliedJson):
    rollout: NotRequired[_Rollout]


class LocalApplyJson(TypedDict):
    file: Annotated[str, Doc("the name of the file")]
    changed: Annotated[bool, Doc("it differs from this node's current revision")]
    revision: Annotated[int, Doc("the number that it has or would get")]
    changes: Annotated[list[ChangeJson], Doc("the changed keys")]


DiffJson = TypedDict(
    "DiffJson",
    {
        "from": Annotated[int, Doc("the first revision")],
        "to": Annotated[int, Doc("the second revision")],
        "changes": Annotated[list[ChangeJson], Doc("the changed keys")],
    },
)


class DrainResultJson(DrainImpactJson):
    finished: Annotated[bool, Doc("all requests were finished in time")]
    reason: Annotated[str, Doc("how the drain ended")]


class DrillResultJson(TypedDict):
    drill: Annotated[str, Doc("the injected fault")]
    target: Annotated[str, Doc("its target")]
    detected_ms: Annotated[float | None, Doc("the time until it was detected; null if it was not")]
    recovered_ms: Annotated[float | None, Doc("the time until the node was ready again")]
    restarted: Annotated[list[str], Doc("the components of this node that have restarted")]
    untouched: Annotated[list[str], Doc("its other components")]
    passed: Annotated[bool, Doc("it is ready again, and exactly the expected components have restarted")]
    reason: Annotated[str, Doc("why it has not passed")]


class LeftoverJson(TypedDict):
    kind: Annotated[str, Doc("what it is, such as processes or files")]
    description: Annotated[str, Doc("which one")]
    owner: Annotated[str, Doc("the component or program that it belongs to")]
    age_s: Annotated[float | None, Doc("its age")]
    size: Annotated[int | None, Doc("its size in bytes")]
    status: Annotated[str, Doc("whether it can be removed", ("removable", "in use", "not ours", "unknown"))]
    reason: Annotated[str, Doc("why")]
    paths: Annotated[list[str], Doc("its files")]


class CleanedItemJson(LeftoverJson):
    removed: Annotated[bool, Doc("this command has removed it")]
    error: Annotated[str, Doc("why it could not")]


class CleanJson(TypedDict):
    node: Annotated[str, Doc("the name of the node")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    daemon: Annotated[bool, Doc("the daemon runs")]
    dry_run: Annotated[bool, Doc("nothing was to be removed")]
    items: Annotated[list[CleanedItemJson], Doc("the leftovers")]
    stays: Annotated[int, Doc("how many of them still need attention")]


class ArchiveEntryJson(TypedDict):
    name: Annotated[str, Doc("the name in the archive")]
    bytes: Annotated[int, Doc("the size of the file")]
    error: Annotated[str, Doc("why it is missing")]


class ArchiveJson(TypedDict):
    path: Annotated[str, Doc("the archive")]
    bytes: Annotated[int, Doc("its size")]
    files: Annotated[list[ArchiveEntryJson], Doc("its contents")]
    gaps: Annotated[dict[str, str], Doc("with `--all`: by node, why its files are missing")]


class LiveProbeJson(TypedDict):
    live: Annotated[bool, Doc("the daemon runs, and no component has failed permanently")]
    reasons: Annotated[list[str], Doc("why not")]


class ClusterCacheJson(TypedDict):
    cluster: Annotated[str, Doc("the name of the cluster")]
    window_s: Annotated[float, Doc("the length of the window")]
    nodes: Annotated[dict[str, CacheJson | ErrorJson], Doc("the response of each node, or why there is none")]
    all: Annotated[HitRatesJson, Doc("all ranks together")]


class LatenciesJson(TypedDict):
    p50: Annotated[float | None, Doc("the median in milliseconds; null if no call succeeded")]
    p99: Annotated[float | None, Doc("the 99th percentile")]


class KvSizeJson(TypedDict):
    size: Annotated[int, Doc("the size of each value in bytes")]
    keys: Annotated[int, Doc("the number of keys")]
    hits: Annotated[int, Doc("values that were read as written")]
    misses: Annotated[int, Doc("values that were not found")]
    mismatches: Annotated[int, Doc("values that were read differently")]
    errors: Annotated[int, Doc("calls that failed")]
    error: Annotated[str, Doc("the first error")]
    set_ms: Annotated[LatenciesJson, Doc("the times of the writes")]
    get_ms: Annotated[LatenciesJson, Doc("the times of the reads")]


KvCheckJson = TypedDict(
    "KvCheckJson",
    {
        "good": Annotated[bool, Doc("all values were read as written")],
        "from": Annotated[str, Doc("the node that wrote")],
        "to": Annotated[str, Doc("the node that read")],
        "same_worker": Annotated[bool, Doc("the network was not used")],
        "sizes": Annotated[list[KvSizeJson], Doc("the result for each size")],
        "not_deleted": Annotated[int, Doc("keys that could not be deleted; they expire")],
    },
)


class VerifiedRatesJson(TypedDict):
    local: Annotated[float | None, Doc("the hit rate of the local cache, 0 to 1")]
    external: Annotated[float | None, Doc("the share of the local misses that the external cache had")]
    effective: Annotated[float | None, Doc("both together")]


class VerifiedRankJson(TypedDict):
    health: Annotated[str, Doc("`ok`, or the error of the rank's `/health`")]
    completion: Annotated[str, Doc("`ok`, or what happened to a completion")]
    local_hits: Annotated[int, Doc("tokens of the long prompts found in the local cache")]
    local_queries: Annotated[int, Doc("tokens looked up there")]
    external_hits: Annotated[int | str, Doc("tokens found in the external cache, or `not configured`")]
    external_queries: Annotated[int | str, Doc("tokens looked up there, or `not configured`")]
    hit_rates: Annotated[VerifiedRatesJson, Doc("the rates of these counts")]
    external_cache: Annotated[str, Doc("`ok`, `no hit for …` or `not tested, because …`; empty if it does not apply")]
    not_tested: Annotated[str, Doc("`not tested, because …` if yrnode does not know a connector, otherwise empty")]
    long_prompt_withheld: Annotated[str, Doc("why the rank had no room for a long prompt, or empty")]
    logged_errors: Annotated[dict[str, str], Doc("by feature that fails, an error of the log or the breaker")]


class VerifiedStackJson(TypedDict):
    completion: Annotated[bool, Doc("every rank responded")]
    external_cache_hits: Annotated[int | str, Doc("tokens found in the external cache, or `not configured`")]


class VerificationJson(VerifiedStackJson):
    good: Annotated[bool, Doc("router and ranks serve, and the external cache had hits")]
    router: Annotated[str, Doc("`ok`, `not configured`, or what happened to a completion through the router")]
    hit_rates: Annotated[VerifiedRatesJson, Doc("all ranks together")]
    ranks: Annotated[dict[str, VerifiedRankJson], Doc("the ranks of this node; with `--all`, of all nodes")]
    tested_ranks: Annotated[int, Doc("how many ranks were tested; a headless server counts as one")]
    cluster_ranks: Annotated[int, Doc("how many the cluster has")]
    external_cache_tested: Annotated[bool, Doc("a rank has found a prompt that another one had stored, or had to")]
    gaps: Annotated[dict[str, str], Doc("with `--all`: by node, why it was not reached")]


class DemoJson(TypedDict):
    ready: Annotated[bool, Doc("all nodes became ready")]
    start_duration_s: Annotated[float | None, Doc("how long that took")]
    components: Annotated[dict[str, ComponentSummaryJson], Doc("by name; with several nodes, by `NODE NAME`")]
    verify: Annotated[VerifiedStackJson, Doc("the result of real requests")]
    left_over: Annotated[list[str], Doc("leftovers after the stop")]
    reasons: Annotated[list[str], Doc("why a node was not ready")]
