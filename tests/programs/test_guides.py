"""The shipped cluster files produce the commands and environments of the deployment guides, on every node.

DIFFERENCES lists the intended differences with their reasons. Unlisted differences fail, and so do obsolete ones.
"""

from __future__ import annotations

import fnmatch
import functools
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.examples import load_with_proxy
from tests.support.guides import DEPLOYMENTS, JSON_FLAGS, SHELL, leaves
from yrnode.cli.main import main
from yrnode.config.cluster import Programs
from yrnode.config.load import load_cluster
from yrnode.model.spec import NIC_PLACEHOLDER, ComponentSpec
from yrnode.programs import specs as components

SHIPPED = Path(__file__).resolve().parents[2] / "config"
A3, A2, PD, RH2D = DEPLOYMENTS
ALL, TWO, EIGHT, SEVERAL = tuple(DEPLOYMENTS), (A3, A2), (PD, RH2D), (A2, PD, RH2D)
# These programs do not exist here, so that their paths are not changed.
BIN = Programs(
    vllm=("/usr/bin/vllm",), dscli=("/usr/bin/dscli",), etcd=("/usr/bin/etcd",), python=("/usr/bin/python",)
)


class Difference(NamedTuple):
    """`process`: patterns of `node:component`, with ! for all others. `guide`, `ours`: the values, None if missing.
    They may contain placeholders such as `{ip}`, for the value of the process."""

    deployments: tuple[str, ...]
    process: str
    item: str
    guide: Any
    ours: Any
    why: str


RANKS, ETCD, WORKERS, ROUTER, HEADLESS = "*:rank/*", "*:etcd", "*:worker", "*:router", "n1:rank/serve/1"
BY_CHECKS = "a component is started by itself, its output goes to its log, and checks prove it"
BOUNDED = "without its store it writes 13 MB a second"
NO_HTTP = "a headless server listens on no HTTP port"
ONE_ADDRESS = "etcd listens on one address, which for a single node is loopback"
CERTIFICATES = "without client certificates whoever reaches etcd can stop and restart groups"
THREE_MEMBERS = "with one member of etcd, the loss of its machine ends all healing"
PEERS = ",".join(f"p{at}=https://10.0.0.{at + 1}:2380" for at in range(3))
ENDPOINTS = ",".join(f"10.0.0.{at + 1}:2379" for at in range(3))
CERTS = "/etc/yrnode/certs"
CALLERS = "nothing of the caller's shell reaches a component"
WRITTEN = "each rank's devices are written out, so that none is in two"
PIPE = "a pipe hides the exit code, and two ranks of a node would share the file"
SDK_LOGS = "~ in quotes is a directory of that name, and two ranks of a node would share it"
CLIENT_LOGS = "/var/lib/yrnode/{dashed}/datasystem-logs"
SOCKETS = "ranks that run as other users cannot enter the worker's own directory"
OWN_SDK_LOGS = "two ranks of a node would share ~/.datasystem"
COUNTING = "how many requests a rank holds is half of the proof that it hangs"
GUESSED = "a host with several interfaces would else guess"
DIRECTORY = "without -d its data would be wherever it was started"
LOOKUP = "--kv-transfer-config/kv_connector_extra_config/connectors/1/kv_connector_extra_config/lookup_rpc_port"
DIFFERENCES = [
    Difference(ALL, "*", "$no_proxy", None, "{direct}", "the cluster's own traffic never takes a proxy"),
    Difference(ALL, "*", "$NO_PROXY", None, "{direct}", "the cluster's own traffic never takes a proxy"),
    Difference(ALL, f"* !{ROUTER}", "$http_proxy", "http://proxy:3128", None, CALLERS),
    Difference(ALL, f"* !{ROUTER}", "$https_proxy", "http://proxy:3128", None, CALLERS),
    Difference(ALL, f"{ETCD} {WORKERS}", "$LD_LIBRARY_PATH", "/image/lib", None, CALLERS),
    Difference(ALL, f"{RANKS} {ROUTER}", "$SPT_NOENV", None, "1", "a title would erase the mark of its owner"),
    # etcd
    Difference(ALL, ETCD, "--name", "etcd-single", "{node}", "a member has its node's name: three need three"),
    Difference(TWO, ETCD, "--initial-cluster", "etcd-single={peer}", "{node}={own_peer}", "it follows from the name"),
    Difference(EIGHT, ETCD, "--initial-cluster", "etcd-single={peer}", PEERS, THREE_MEMBERS),
    Difference(ALL, ETCD, "--data-dir", "/tmp/etcd-data", "/var/lib/yrnode/etcd", "/tmp is cleared at a boot"),
    Difference(ALL, ETCD, "--listen-client-urls", "http://0.0.0.0:2379", "{client}", ONE_ADDRESS),
    Difference(ALL, ETCD, "--advertise-client-urls", "http://{ip}:2379", "{client}", ONE_ADDRESS),
    Difference(ALL, ETCD, "--listen-peer-urls", "http://0.0.0.0:2380", "{listen_peer}", ONE_ADDRESS),
    Difference(SEVERAL, ETCD, "--initial-advertise-peer-urls", "{peer}", "{own_peer}", CERTIFICATES),
    Difference(ALL, ETCD, "--cors", None, "{client}", "a web page from elsewhere cannot read the answers"),
    Difference((A3,), ETCD, "--host-whitelist", None, "127.0.0.1,localhost", "a web page cannot rebind its name"),
    Difference(
        SEVERAL, ETCD, "--host-whitelist", None, "{ip},127.0.0.1,localhost", "a web page cannot rebind its name"
    ),
    *(
        Difference(SEVERAL, ETCD, f"--{side}{flag}", None, value, CERTIFICATES)
        for side in ("", "peer-")
        for flag, value in (
            ("trusted-ca-file", f"{CERTS}/ca.crt"),
            ("cert-file", f"{CERTS}/node.crt"),
            ("key-file", f"{CERTS}/node.key"),
            ("client-cert-auth", "true"),
        )
    ),
    Difference(
        ALL, ETCD, "--initial-cluster-token", None, "{cluster}", "two clusters never take each other's members"
    ),
    Difference(ALL, ETCD, "--initial-cluster-state", None, "new", "etcd's default; a replaced member has another"),
    Difference(ALL, ETCD, "--auto-compaction-mode", None, "periodic", "the store would grow without end"),
    Difference(ALL, ETCD, "--auto-compaction-retention", None, "1h", "the store would grow without end"),
    Difference(ALL, ETCD, "--quota-backend-bytes", None, "8589934592", "at etcd's own 2 GiB it takes no more writes"),
    Difference(ALL, ETCD, "--logger", None, "zap", "its log says why it died, in JSON"),
    Difference(ALL, ETCD, "shell: > /tmp/etcd.log 2>&1 &", True, None, BY_CHECKS),
    Difference(ALL, ETCD, "shell: sleep 3", True, None, BY_CHECKS),
    Difference(ALL, ETCD, "shell: etcdctl put key value", True, None, BY_CHECKS),
    Difference(ALL, ETCD, "shell: etcdctl get key", True, None, BY_CHECKS),
    # the worker
    Difference((A3,), WORKERS, "--etcd_address", "{ip}:2379", "127.0.0.1:2379", ONE_ADDRESS),
    Difference(EIGHT, WORKERS, "--etcd_address", "10.0.0.1:2379", ENDPOINTS, THREE_MEMBERS),
    Difference(SEVERAL, WORKERS, "--enable_etcd_auth", None, "true", CERTIFICATES),
    Difference(SEVERAL, WORKERS, "--etcd_ca", None, f"{CERTS}/ca.crt", CERTIFICATES),
    Difference(SEVERAL, WORKERS, "--etcd_cert", None, f"{CERTS}/node.crt", CERTIFICATES),
    Difference(SEVERAL, WORKERS, "--etcd_key", None, f"{CERTS}/node.key", CERTIFICATES),
    Difference(
        SEVERAL, WORKERS, "--etcd_target_name_override", None, "localhost", "a name in all nodes' certificates"
    ),
    Difference(ALL, WORKERS, "-d", None, "/var/lib/yrnode/worker", DIRECTORY),
    Difference((A3, A2, PD), WORKERS, "-t", None, "1000", "the time for a start grows with the memory"),
    Difference(
        ALL, WORKERS, "--liveness_check_path", "/workspace/liveness", "/var/lib/yrnode/worker/liveness", DIRECTORY
    ),
    Difference(ALL, WORKERS, "--unix_domain_socket_dir", None, "/run/yrnode/worker", SOCKETS),
    Difference(ALL, WORKERS, "--max_log_size", None, "100", BOUNDED),
    Difference(ALL, WORKERS, "--max_log_file_num", None, "5", BOUNDED),
    # vllm
    Difference(ALL, RANKS, "--shutdown-timeout", None, "10", "with none a stop kills engines that still hold NPUs"),
    Difference(ALL, f"{RANKS} !{HEADLESS}", "--enable-server-load-tracking", None, True, COUNTING),
    Difference(ALL, RANKS, "--enable-mfu-metrics", None, True, "no other counter rises in a chunked prefill"),
    Difference((A3,), RANKS, "--data-parallel-size", "1", None, "vLLM's own default: there is no group"),
    Difference((A2,), "n0:rank/*", "--api-server-count", None, "1", "several servers count their requests apart"),
    Difference((A2,), HEADLESS, "--host", "0.0.0.0", None, NO_HTTP),
    Difference((A2,), HEADLESS, "--port", "1026", None, NO_HTTP),
    Difference(
        EIGHT, "p[123]:rank/*", LOOKUP, "0", "{rank}", "one rule, a rank's own number, as for the decode ranks"
    ),
    Difference(ALL, RANKS, "--kv-transfer-config/kv_load_failure_policy", None, "fail", "the default, written out"),
    Difference(EIGHT, "p*:rank/*", "--kv-transfer-config/engine_id", "0", None, "each start gets a new one anyway"),
    Difference(
        EIGHT,
        RANKS,
        "--kv-transfer-config/kv_connector_extra_config/connectors/0/kv_connector_module_path",
        "vllm_ascend.distributed.mooncake_connector",
        None,
        "the module does not exist any more, and vLLM 0.23 and later fail on it",
    ),
    Difference(EIGHT, RANKS, "$VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", None, "540", "the name since 0.18.0"),
    Difference(ALL, RANKS, "$VLLM_HOST_IP", None, "{ip}", "Mooncake announces it, and vLLM may guess 0.0.0.0"),
    Difference((A3,), RANKS, "$HCCL_IF_IP", None, "{ip}", GUESSED),
    Difference((A3,), RANKS, "$GLOO_SOCKET_IFNAME", None, NIC_PLACEHOLDER, GUESSED),
    Difference((A3,), RANKS, "$TP_SOCKET_IFNAME", None, NIC_PLACEHOLDER, GUESSED),
    Difference((A3,), RANKS, "$HCCL_SOCKET_IFNAME", None, NIC_PLACEHOLDER, GUESSED),
    Difference((A3,), RANKS, "$ASCEND_RT_VISIBLE_DEVICES", None, ",".join(map(str, range(16))), WRITTEN),
    Difference((A2,), RANKS, "$ASCEND_RT_VISIBLE_DEVICES", None, ",".join(map(str, range(8))), WRITTEN),
    Difference((PD,), RANKS, "$DATASYSTEM_CLIENT_LOG_DIR", "~/", CLIENT_LOGS, SDK_LOGS),
    Difference((A3, A2, RH2D), RANKS, "$DATASYSTEM_CLIENT_LOG_DIR", None, CLIENT_LOGS, OWN_SDK_LOGS),
    Difference(
        ALL,
        RANKS,
        "$YR_CONFIG_PATH",
        None,
        "/var/lib/yrnode/{dashed}/datasystem.json",
        "later releases of vllm-ascend read this file instead of DS_WORKER_ADDR",
    ),
    Difference(ALL, RANKS, "$VLLM_RPC_BASE_PATH", None, "/run/yrnode/{dashed}", "its sockets go away with the rank"),
    Difference(TWO, "n0:rank/*", "shell: 2>&1 | tee ./glm-5_yuanrong.log", True, None, PIPE),
    Difference((A2,), HEADLESS, "shell: 2>&1 | tee -a ./glm-5_yuanrong.log", True, None, PIPE),
    Difference(EIGHT, RANKS, "shell: 2>&1 | tee glm.log", True, None, PIPE),
    Difference(EIGHT, RANKS, "shell: rm -rf ~/ascend", True, None, "a node's second rank removes the first's logs"),
    # the proxy
    Difference(EIGHT, ROUTER, "--host", "{ip}", "127.0.0.1", "the relay has its address, and is the only client"),
    Difference(EIGHT, ROUTER, "--max-retries", None, "1", "only the relay repeats a request"),
    Difference(EIGHT, ROUTER, "--waiting-retry-interval", None, "1", "it takes members within a second, not ten"),
    Difference(EIGHT, ROUTER, "shell: > proxy.log &", True, None, BY_CHECKS),
]


def matches_process(patterns: str, process: str) -> bool:
    words = patterns.split()
    shut = [word[1:] for word in words if word.startswith("!")]
    return any(fnmatch.fnmatch(process, word) for word in words if word[0] != "!") and not any(
        fnmatch.fnmatch(process, word) for word in shut
    )


@functools.cache
def ours(deployment: str) -> dict[str, tuple[ComponentSpec, dict[str, str]]]:
    """The spec and the placeholder values of each `node:component`, with the guide's router."""
    load = load_with_proxy if deployment in EIGHT else load_cluster
    cluster = load(SHIPPED / f"{deployment}.yaml").model_copy(update={"bin": BIN})
    hosts = ["127.0.0.1", "localhost", "::1", *(node.address for node in cluster.nodes.values())]
    found = {}
    scheme = "https" if len(cluster.nodes) > 1 else "http"
    for name in cluster.nodes:
        host = components.create_host(cluster, name, SHELL, scripts=())
        for spec in components.build_specs(host):
            listens = host.address if len(cluster.nodes) > 1 else "127.0.0.1"
            facts = {
                "node": name,
                "ip": host.address,
                "peer": f"http://{host.address}:2380",
                "own_peer": f"{scheme}://{host.address}:2380",
                "listen_peer": f"{scheme}://{listens}:2380",
                "client": f"{scheme}://{listens}:2379",
                "cluster": cluster.cluster,
                "dashed": spec.name.replace("/", "-"),
                "rank": str(spec.rank),
                "direct": ",".join(hosts),
            }
            found[f"{name}:{spec.name}"] = (spec, facts)
    return found


def items(spec: ComponentSpec) -> dict[str, Any]:
    """The flags and variables of a spec, in the format of `GuideCommand.items`."""
    words: list[str] = []
    flags: dict[str, list[str]] = {}
    flag = ""
    for word in spec.argv:
        if word.startswith("-"):
            flag, equals, value = word.partition("=")
            assert flag not in flags, f"{flag} is given twice"
            flags[flag] = [value] if equals else []
        else:
            (flags[flag] if flag else words).append(word.replace(f"{SHIPPED}/", ""))
    found: dict[str, Any] = {"words": (Path(words[0]).name, *words[1:])}
    for name, values in flags.items():
        if name.removeprefix("--") in JSON_FLAGS:
            found |= dict(leaves(name, json.loads(*values)))
        else:
            found[name] = values[0] if len(values) == 1 else values or True
    found |= {f"${name}": value for name, value in spec.env.items()}
    return {**found, **{f"unset {name}": True for name in spec.unset_env}}


def list_problems(
    guide: Mapping[str, Any], mine: Mapping[str, Any], listed: Mapping[str, tuple[Any, Any]]
) -> list[str]:
    """The unlisted differences, and the listed ones that do not exist."""
    found = {item: (guide.get(item), mine.get(item)) for item in guide.keys() | mine.keys()}
    differ = {item: pair for item, pair in found.items() if pair[0] != pair[1]}
    return [
        f"{item}: guide {differ.get(item)}, listed {listed.get(item)}"
        for item in sorted(differ.keys() | listed.keys())
        if differ.get(item) != listed.get(item)
    ]


def listed(deployment: str, process: str, facts: Mapping[str, str]) -> dict[str, tuple[Any, Any]]:
    def filled(value: Any) -> Any:
        return value.format(**facts) if isinstance(value, str) else value

    rows = [d for d in DIFFERENCES if deployment in d.deployments and matches_process(d.process, process)]
    found = {d.item: (filled(d.guide), filled(d.ours)) for d in rows}
    assert len(found) == len(rows), "an item is listed twice"
    return found


PROCESSES = [(name, process) for name, typed in DEPLOYMENTS.items() for process in typed()]


@pytest.mark.parametrize(("deployment", "process"), PROCESSES, ids=[f"{d}-{p}" for d, p in PROCESSES])
def test_a_process_is_started_as_in_the_guide(deployment: str, process: str) -> None:
    guide = DEPLOYMENTS[deployment]()[process].items()
    spec, facts = ours(deployment)[process]
    assert list_problems(guide, items(spec), listed(deployment, process, facts)) == []


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_every_node_runs_the_processes_of_the_guide(deployment: str) -> None:
    members = {"p0:relay", "p1:etcd", "p2:etcd"} if deployment in EIGHT else set()
    assert ours(deployment).keys() == DEPLOYMENTS[deployment]().keys() | members


def test_every_listed_difference_has_a_process_and_a_reason() -> None:
    for difference in DIFFERENCES:
        assert difference.why
        for deployment in difference.deployments:
            assert any(d == deployment and matches_process(difference.process, p) for d, p in PROCESSES), difference


def test_unlisted_and_obsolete_differences_are_reported() -> None:
    process = "d1:rank/decode/3"
    guide = DEPLOYMENTS[PD]()[process].items()
    spec, facts = ours(PD)[process]
    mine, known = items(spec), listed(PD, process, facts)
    assert list_problems(guide, mine, known) == []
    for item in (*guide, *mine):
        # Each item alone is removed, or gets another value.
        for changed in ({k: v for k, v in mine.items() if k != item}, {**mine, item: "other"}):
            if item in mine:
                assert [line.split(": ")[0] for line in list_problems(guide, changed, known)] == [item.split(": ")[0]]
    for item in known:
        assert len(list_problems(guide, {**mine, item: guide.get(item)}, known)) == 1
    assert len(list_problems(guide, {**mine, "--surprise": True}, known)) == 1


@pytest.mark.parametrize("deployment", [PD, RH2D])
def test_the_library_path_has_the_order_of_the_guide(deployment: str) -> None:
    """The guide appends /usr/local/lib to the existing path, and then prepends Mooncake's directory."""
    mooncake = "/usr/local/Ascend/ascend-toolkit/latest/python/site-packages/mooncake"
    ranks = [spec for spec, _ in ours(deployment).values() if spec.kind == "rank"]
    assert {spec.env["LD_LIBRARY_PATH"] for spec in ranks} == {f"{mooncake}:/image/lib:/usr/local/lib"}


def test_the_configuration_of_the_connectors_equals_the_guide() -> None:
    """The whole JSON, not only its values."""
    pd = DEPLOYMENTS[PD]()
    decode = {p: typed for p, typed in pd.items() if "kv-transfer-config" in typed.flags and ":rank/decode" in p}
    assert decode
    for process, typed in decode.items():
        argv = ours(PD)[process][0].argv
        mine = json.loads(argv[argv.index("--kv-transfer-config") + 1])
        expected = json.loads(typed.flags["kv-transfer-config"])
        del expected["kv_connector_extra_config"]["connectors"][0]["kv_connector_module_path"]
        assert mine == expected | {"kv_load_failure_policy": "fail"}, process


def test_the_client_file_enables_remote_h2d() -> None:
    for deployment in DEPLOYMENTS:
        assert any(spec.files for spec, _ in ours(deployment).values())
        for process, (spec, facts) in ours(deployment).items():
            for text in spec.files.values():
                more = {"enable_remote_h2d": True} if deployment == RH2D else {}
                assert json.loads(text) == {"worker_addr": f"{facts['ip']}:18481", **more}, process


@pytest.mark.parametrize("file", sorted(SHIPPED.glob("*.yaml")), ids=lambda file: file.name)
def test_every_shipped_cluster_file_can_be_rendered(
    file: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    assert main(["render", "--all", "--config", str(file), "-o", "json"]) == 0
    out, err = capsys.readouterr()
    assert [line for line in err.splitlines() if "/set_env.sh" not in line] == []
    cluster = load_cluster(file)
    rendered = json.loads(out)
    assert [node["node"] for node in rendered] == list(cluster.nodes)
    for node in rendered:
        names = [c["name"] for c in node["components"]]
        assert ("worker" in names) == cluster.datasystem.enabled
        assert sum(name.startswith("rank/") for name in names) == sum(
            1 if g.mode == "headless" else g.ranks.get(node["node"], 0) for g in cluster.groups.values()
        )
    assert main(["render", "--all", "--config", str(file)]) == 0
    text = capsys.readouterr().out
    assert {f"# {node}: worker (cache" in text for node in cluster.nodes} == {cluster.datasystem.enabled}
