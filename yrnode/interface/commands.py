"""What commands print with `-o json`, unless it is an answer of the daemon."""

from typing import Annotated

from typing_extensions import NotRequired, TypedDict

from yrnode.interface.cache import CacheJson, HitRatesJson
from yrnode.interface.control import DrainImpactJson
from yrnode.interface.doc import Doc
from yrnode.interface.revisions import AppliedJson, ChangeEffectJson, ChangeJson, ComparisonJson, RolloutPlanJson
from yrnode.interface.status import ComponentSummaryJson, ErrorJson
from yrnode.interface.traffic import EndpointJson
from yrnode.interface.traffic_check import TrafficResultJson
from yrnode.model.lifecycle import Tier


class FindingJson(TypedDict):
    name: Annotated[str, Doc("the name of the check")]
    severity: Annotated[str, Doc("the result", ("good", "not here", "expected", "warning", "blocker"))]
    message: Annotated[str, Doc("the check's finding")]
    needed: Annotated[str, Doc("the expected value or state")]
    advice: Annotated[str, Doc("the recommended fix")]
    note: NotRequired[Annotated[str, Doc("how to downgrade the blocker to a warning, or why it was downgraded")]]


class FileCheckJson(TypedDict):
    """The result for a file with errors."""

    ok: Annotated[bool, Doc("yrnode can run")]
    file: Annotated[str, Doc("the cluster file")]
    errors: Annotated[list[str], Doc("the errors in the cluster file")]
    host: Annotated[list[str], Doc("the blockers on this host, one line each")]
    checks: Annotated[list[FindingJson], Doc("all findings about this host")]


class HostCheckJson(FileCheckJson):
    notes: Annotated[list[str], Doc("notes, for example on proxy variables")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    nodes: Annotated[list[str], Doc("the cluster's nodes")]
    groups: Annotated[list[str], Doc("the cluster's groups")]


class CertificatesJson(TypedDict):
    directory: Annotated[str, Doc("the directory with the CA and all certificate files")]
    valid_until: Annotated[str, Doc("the CA's expiry date")]
    copy: Annotated[dict[str, str], Doc("the command that copies a node's files, keyed by node")]


class WrittenFilesJson(TypedDict):
    files: Annotated[list[str], Doc("the paths of the written files")]


class InitJson(TypedDict):
    file: Annotated[str, Doc("the new cluster file")]
    notes: Annotated[list[str], Doc("the settings that `init` chose, with reasons")]
    blockers: Annotated[list[str], Doc("the hosts' unmet requirements, one line each")]


class ContainerRoundJson(TypedDict):
    nodes: Annotated[list[str], Doc("the nodes that are drained together")]
    groups: Annotated[list[str], Doc("the groups that must serve in the new containers")]
    outages: Annotated[list[str], Doc("the outages during this round")]


class DeploymentJson(TypedDict):
    rounds: Annotated[list[ContainerRoundJson], Doc("the order in which containers are replaced")]
    steps: Annotated[dict[str, list[str]], Doc("the planned steps, keyed by node")]
    changes: Annotated[list[ChangeEffectJson], Doc("how the file differs from the running revision")]
    warnings: Annotated[list[str], Doc("warnings from the checks and the plan")]
    left_out: Annotated[dict[str, str], Doc("why a fenced or replaced node is skipped, keyed by node")]
    endpoints: Annotated[list[EndpointJson], Doc("the endpoints for clients; empty after a dry run")]
    max_model_len: Annotated[dict[str, int], Doc("the maximum context length in tokens, keyed by serving group")]


class AdditionsJson(TypedDict):
    argv: Annotated[list[str], Doc("additional arguments")]
    env: Annotated[dict[str, str], Doc("additional environment variables")]


class RenderedComponentJson(TypedDict):
    name: Annotated[str, Doc("the name of the component")]
    tier: Annotated[str, Doc("the component's tier", Tier)]
    user: Annotated[str | None, Doc("the user that the component runs as, if different from yrnode's")]
    argv: Annotated[list[str], Doc("the command line, redacted")]
    env: Annotated[dict[str, str], Doc("the environment variables, redacted")]
    added_at_start: Annotated[
        AdditionsJson, Doc("arguments and variables that depend on the instance and on this host")
    ]
    directory: Annotated[str, Doc("the working directory")]
    unset: Annotated[list[str], Doc("environment variables that the component does not inherit")]
    files: Annotated[dict[str, str], Doc("the files that yrnode writes for the component, keyed by path")]
    after: Annotated[
        list[str], Doc("the components that start earlier. The component waits only for its dependencies")
    ]


class RenderedNodeJson(TypedDict):
    node: Annotated[str, Doc("the name of the node")]
    components: Annotated[list[RenderedComponentJson], Doc("the node's components")]


class ImportNoteJson(TypedDict):
    file: Annotated[str, Doc("the script")]
    line: Annotated[int | None, Doc("the line number")]
    text: Annotated[str, Doc("the text in the script")]
    reason: Annotated[str, Doc("why the text is not in the cluster file")]


class IntendedDifferenceJson(TypedDict):
    text: Annotated[str, Doc("the kind of process, and the flag or variable that differs")]
    reason: Annotated[str, Doc("what yrnode does instead")]


class ImportJson(TypedDict):
    file: Annotated[str, Doc("the text of the cluster file")]
    dropped: Annotated[list[ImportNoteJson], Doc("script lines that are not needed with yrnode")]
    not_read: Annotated[list[ImportNoteJson], Doc("script lines that could not be converted")]
    unresolved: Annotated[
        list[ImportNoteJson], Doc("items that need your decision, including all unintended differences")
    ]
    read: Annotated[list[ImportNoteJson], Doc("files that were read in addition to the given scripts")]
    warnings: Annotated[list[str], Doc("risks that the file shares with the scripts, such as an untested connector")]
    next: Annotated[list[str], Doc("the steps before the first start")]
    compared: Annotated[int, Doc("how many processes of the scripts were compared with those of the file")]
    intended: Annotated[list[IntendedDifferenceJson], Doc("the intended differences that occurred")]


class UnknownStatusJson(ErrorJson):
    """While the daemon does not answer."""

    ready: Annotated[bool, Doc("always false")]


class LogLineJson(TypedDict):
    name: Annotated[str, Doc("the component")]
    line: Annotated[str, Doc("one line of the component's log, redacted")]


class RolloutJson(TypedDict):
    revision: Annotated[int, Doc("the current revision")]
    changed: Annotated[bool, Doc("a target has restarted, or would restart")]
    steps: Annotated[list[RolloutPlanJson], Doc("the plan for each target, in order")]
    skipped: Annotated[list[str], Doc("targets that were skipped because this revision has failed")]
    left_out: Annotated[dict[str, list[str]], Doc("the fenced nodes that a skipped target needs, keyed by target")]
    traffic: Annotated[list[TrafficResultJson], Doc("the result of the traffic check for each updated group")]


_Rollout = Annotated[RolloutJson, Doc("the result of `--rollout`")]


class ComparedFileJson(ComparisonJson):
    rollout: NotRequired[_Rollout]


class AppliedFileJson(AppliedJson):
    rollout: NotRequired[_Rollout]


class LocalApplyJson(TypedDict):
    file: Annotated[str, Doc("the name of the file")]
    changed: Annotated[bool, Doc("the file differs from this node's current revision")]
    revision: Annotated[int, Doc("the revision number that the file has or would get")]
    changes: Annotated[list[ChangeJson], Doc("the changed keys")]


DiffJson = TypedDict(
    "DiffJson",
    {
        "from": Annotated[int, Doc("the first revision")],
        "to": Annotated[int, Doc("the second revision")],
        "changes": Annotated[list[ChangeJson], Doc("the changed keys")],
        "api_keys": Annotated[list[str], Doc("the API keys that are added, brought back or removed, as text")],
    },
)


class DrainResultJson(DrainImpactJson):
    finished: Annotated[bool, Doc("all requests were finished in time")]
    reason: Annotated[str, Doc("how the drain ended")]


class DrillResultJson(TypedDict):
    drill: Annotated[str, Doc("the injected fault")]
    target: Annotated[str, Doc("the target, such as a component or a group")]
    detected_ms: Annotated[float | None, Doc("the time until the fault was detected; null if it was not detected")]
    recovered_ms: Annotated[float | None, Doc("the time until the node was ready again")]
    restarted: Annotated[list[str], Doc("the components of this node that have restarted")]
    untouched: Annotated[list[str], Doc("the components of this node that are not affected")]
    passed: Annotated[bool, Doc("the node is ready again, and exactly the expected components have restarted")]
    reason: Annotated[str, Doc("why the drill failed")]


class LeftoverJson(TypedDict):
    kind: Annotated[str, Doc("the kind of leftover, such as processes or files")]
    description: Annotated[str, Doc("a description of the leftover")]
    owner: Annotated[str, Doc("the component or program that owns the leftover")]
    age_s: Annotated[float | None, Doc("the leftover's age")]
    size: Annotated[int | None, Doc("the leftover's size in bytes")]
    status: Annotated[str, Doc("whether the leftover can be removed", ("removable", "in use", "not ours", "unknown"))]
    reason: Annotated[str, Doc("the reason for `status`")]
    paths: Annotated[list[str], Doc("the leftover's files")]


class CleanedItemJson(LeftoverJson):
    removed: Annotated[bool, Doc("this command removed the leftover")]
    error: Annotated[str, Doc("why the removal failed")]


class CleanJson(TypedDict):
    node: Annotated[str, Doc("the name of the node")]
    cluster: Annotated[str, Doc("the name of the cluster")]
    daemon: Annotated[bool, Doc("the daemon runs")]
    dry_run: Annotated[bool, Doc("true for a dry run, which removes nothing")]
    items: Annotated[list[CleanedItemJson], Doc("the leftovers")]
    stays: Annotated[int, Doc("the number of leftovers that still need attention")]


class ArchiveEntryJson(TypedDict):
    name: Annotated[str, Doc("the name in the archive")]
    bytes: Annotated[int, Doc("the size of the file")]
    error: Annotated[str, Doc("why the file is missing")]


class ArchiveJson(TypedDict):
    path: Annotated[str, Doc("the path of the archive")]
    bytes: Annotated[int, Doc("the size of the archive")]
    files: Annotated[list[ArchiveEntryJson], Doc("the files in the archive")]
    gaps: Annotated[dict[str, str], Doc("with `--all`: why a node's files are missing, keyed by node")]


class LiveProbeJson(TypedDict):
    live: Annotated[bool, Doc("the daemon runs, and no component has failed permanently")]
    reasons: Annotated[list[str], Doc("why the probe fails")]


class CacheCapacityJson(TypedDict):
    bytes_per_token: Annotated[int, Doc("the size of one token in the external cache")]
    tokens_per_node: Annotated[int, Doc("an estimate of the tokens of this size that one node's worker keeps")]
    tokens: Annotated[int, Doc("the same for all nodes, if no block is on several of them")]


CapacitiesJson = Annotated[
    dict[str, CacheCapacityJson],
    Doc("the capacity of the external cache, keyed by group; it lacks a group whose size of a token is not known"),
]


class NodeCacheJson(CacheJson):
    capacity: CapacitiesJson


class ClusterCacheJson(TypedDict):
    cluster: Annotated[str, Doc("the name of the cluster")]
    window_s: Annotated[float, Doc("the length of the window")]
    nodes: Annotated[dict[str, CacheJson | ErrorJson], Doc("the response of each node, or why there is none")]
    all: Annotated[HitRatesJson, Doc("the combined hit rates of all ranks")]
    capacity: CapacitiesJson


class LatenciesJson(TypedDict):
    p50: Annotated[float | None, Doc("the median in milliseconds; null if no call succeeded")]
    p99: Annotated[float | None, Doc("the 99th percentile")]


class KvSizeJson(TypedDict):
    size: Annotated[int, Doc("the size of each value in bytes")]
    keys: Annotated[int, Doc("the number of keys")]
    hits: Annotated[int, Doc("values that were read back unchanged")]
    misses: Annotated[int, Doc("values that were not found")]
    mismatches: Annotated[int, Doc("values that were read back with different content")]
    errors: Annotated[int, Doc("calls that failed")]
    error: Annotated[str, Doc("the first error")]
    set_ms: Annotated[LatenciesJson, Doc("the write latencies")]
    get_ms: Annotated[LatenciesJson, Doc("the read latencies")]


KvCheckJson = TypedDict(
    "KvCheckJson",
    {
        "good": Annotated[bool, Doc("all values were read back unchanged")],
        "from": Annotated[str, Doc("the node that wrote the values")],
        "to": Annotated[str, Doc("the node that read the values")],
        "same_worker": Annotated[
            bool, Doc("one worker handled both writes and reads, so the network was not tested")
        ],
        "sizes": Annotated[list[KvSizeJson], Doc("the result for each size")],
        "not_deleted": Annotated[int, Doc("keys that could not be deleted; they expire")],
    },
)


class VerifiedRatesJson(TypedDict):
    local: Annotated[float | None, Doc("the hit rate of the local cache, 0 to 1")]
    external: Annotated[float | None, Doc("the external hit rate: external hits divided by local misses")]
    effective: Annotated[float | None, Doc("the combined hit rate of both caches")]


class VerifiedRankJson(TypedDict):
    health: Annotated[str, Doc("`ok`, or the error of the rank's `/health`")]
    completion: Annotated[str, Doc("`ok`, or why the test completion failed")]
    local_hits: Annotated[int, Doc("tokens of the long prompts found in the local cache")]
    local_queries: Annotated[int, Doc("tokens looked up in the local cache")]
    external_hits: Annotated[int | str, Doc("tokens found in the external cache, or `not configured`")]
    external_queries: Annotated[int | str, Doc("tokens looked up in the external cache, or `not configured`")]
    hit_rates: Annotated[VerifiedRatesJson, Doc("the hit rates computed from these counts")]
    external_cache: Annotated[str, Doc("`ok`, `no hit for …` or `not tested, because …`; empty if it does not apply")]
    not_tested: Annotated[str, Doc("`not tested, because …` if yrnode does not know a connector, otherwise empty")]
    long_prompt_withheld: Annotated[str, Doc("why the rank had no room for a long prompt, or empty")]
    logged_errors: Annotated[
        dict[str, str], Doc("an error from the log or the circuit breaker, keyed by the failing feature")
    ]


class VerifiedStackJson(TypedDict):
    completion: Annotated[bool, Doc("every rank responded")]
    external_cache_hits: Annotated[int | str, Doc("tokens found in the external cache, or `not configured`")]


class VerificationJson(VerifiedStackJson):
    good: Annotated[bool, Doc("router and ranks serve, and the external cache had hits")]
    router: Annotated[str, Doc("`ok`, `not configured`, or why the test completion through the router failed")]
    hit_rates: Annotated[VerifiedRatesJson, Doc("the combined hit rates of all ranks")]
    ranks: Annotated[dict[str, VerifiedRankJson], Doc("the ranks of this node; with `--all`, of all nodes")]
    tested_ranks: Annotated[int, Doc("how many ranks were tested; a headless server counts as one")]
    cluster_ranks: Annotated[int, Doc("the number of ranks in the cluster")]
    external_cache_tested: Annotated[
        bool, Doc("a rank found, or was expected to find, a prompt that another rank had stored")
    ]
    gaps: Annotated[dict[str, str], Doc("with `--all`: why a node was not reached, keyed by node")]


class CacheHitJson(TypedDict):
    prompt_tokens: Annotated[int, Doc("the length of the prompt")]
    hit_tokens: Annotated[int, Doc("the tokens that the second replica loaded from the external cache")]
    first_token_s: Annotated[float, Doc("the TTFT on the replica that computed the prompt")]
    hit_first_token_s: Annotated[float, Doc("the TTFT on the replica that loaded it")]
    same_text: Annotated[bool, Doc("both replicas gave the same text")]


class KilledStreamJson(TypedDict):
    rank: Annotated[str, Doc("the rank that was killed")]
    resumed: Annotated[bool, Doc("the relay resumed the stream")]
    pause_s: Annotated[float, Doc("the longest pause of the stream")]
    same_text: Annotated[bool, Doc("the text equals that of the same request without a kill")]


class ShowcaseJson(TypedDict):
    cache_hit: Annotated[CacheHitJson, Doc("a long prompt that one replica computed, and the other one loaded")]
    killed_stream: Annotated[KilledStreamJson, Doc("a stream through the relay whose rank was killed")]


class DemoJson(TypedDict):
    ready: Annotated[bool, Doc("all nodes became ready")]
    start_duration_s: Annotated[float | None, Doc("the time until all nodes were ready")]
    components: Annotated[
        dict[str, ComponentSummaryJson], Doc("the components, keyed by name; with several nodes, by `NODE NAME`")
    ]
    verify: Annotated[VerifiedStackJson, Doc("the result of the test requests")]
    left_over: Annotated[list[str], Doc("leftovers after the stop")]
    reasons: Annotated[list[str], Doc("why a node was not ready")]
    showcase: NotRequired[Annotated[ShowcaseJson, Doc("with `--hub-model`: what the real model showed")]]
