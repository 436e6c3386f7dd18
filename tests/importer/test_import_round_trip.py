"""With an imported cluster file, each program gets the same flags and variables as from the scripts."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.waiting import scale
from yrnode.cli.render import render_node
from yrnode.config.load import parse_cluster_file
from yrnode.importer.cluster_file import ImportResult, import_scripts
from yrnode.importer.kv_connectors import convert_connectors
from yrnode.programs import specs as components

HERE = Path(__file__).parent / "scripts"
IMAGE_ENV = {"GOOGLE_LOGTOSTDERR": "1", "GOOGLE_ALSOLOGTOSTDERR": "1", "LD_LIBRARY_PATH": "/driver/lib64"}
"""Variables of the container image."""

ETCD_TLS = ("trusted-ca-file", "cert-file", "key-file", "client-cert-auth")
ADDED = {
    "etcd": {
        *("initial-cluster-token", "initial-cluster-state", "auto-compaction-mode", "auto-compaction-retention"),
        *("quota-backend-bytes", "logger", "host-whitelist", "cors"),
        *(f"{side}{flag}" for side in ("", "peer-") for flag in ETCD_TLS),
    },
    "worker": {
        *("-t", "-d", "unix_domain_socket_dir", "max_log_size", "max_log_file_num"),
        *("coordinator_address", "health_check_path"),
    },
    "rank": {"shutdown-timeout", "enable-server-load-tracking", "enable-mfu-metrics", "api-server-count"},
    "router": {"waiting-retry-interval", "max-retries"},
}
"""Flags that yrnode adds."""
CHANGED = {
    ("router", "host"): "the relay takes its address",
    ("etcd", "name"): "yrnode names each member after its node",
    ("etcd", "initial-cluster"): "it contains the names of the members",
    ("etcd", "listen-client-urls"): "etcd listens on the address of its node only",
    ("etcd", "listen-peer-urls"): "etcd listens on the address of its node only",
    ("etcd", "advertise-client-urls"): "etcd of a single node listens on loopback",
    ("etcd", "initial-advertise-peer-urls"): "etcd of several nodes uses TLS",
    ("worker", "etcd_address"): "the installed datasystem has a coordinator instead",
    ("worker", "liveness_check_path"): "yrnode keeps the file in state_dir",
    ("rank", "port"): "a headless server has no port",
    ("rank", "host"): "a headless server has no port",
    ("rank", "lookup_rpc_port"): "each rank has its own number",
    ("rank", "data-parallel-size"): "a single rank needs no data-parallel group",
    ("rank", "DATASYSTEM_CLIENT_LOG_DIR"): "each rank has its own directory, not one named ~",
}
"""Flags and variables that yrnode changes, by component, with the reason."""
MODULE = "kv_connector_module_path"
"""Left out of the connector, because the guide's module does not exist any more."""
RENAMED = {"remote_h2d_device_ids": "ascend_device_ids"}
"""The worker's flags in the scripts, and in the installed datasystem."""
SEEN: set[tuple[str, str]] = set()


PROGRAMS = ("vllm", "etcd", "etcdctl", "dscli", "python", "sleep")
RECORDER = """#!{python}
import json, os, sys
with open(os.environ["RECORD_FILE"], "a") as out:
    out.write(json.dumps({{"argv": [os.path.basename(sys.argv[0]), *sys.argv[1:]], "env": dict(os.environ)}}) + "\\n")
"""
BASH_VARIABLES = ("PATH", "HOME", "RECORD_FILE", "PWD", "SHLVL", "_", "OLDPWD", "LC_CTYPE")


@dataclass(frozen=True)
class ScriptRun:
    """One program that a script has started."""

    argv: tuple[str, ...]
    env: dict[str, str]
    """Variables that the script has set."""
    removed: frozenset[str]
    """Variables that the script has unset."""


class Bash:
    """Runs scripts in a directory with recording programs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        (directory / "bin").mkdir()
        for name in PROGRAMS:
            program = directory / "bin" / name
            program.write_text(RECORDER.format(python=sys.executable))
            program.chmod(0o755)

    def run(
        self,
        text: str,
        args: Sequence[str] = (),
        replacements: Mapping[str, str] | None = None,
        before: Mapping[str, str] | None = None,
    ) -> list[ScriptRun]:
        """Run a script and return its commands in order. `replacements`: values of placeholders."""
        for word, value in (replacements or {}).items():
            text = text.replace(word, value)
        script, out = self.directory / "script.sh", self.directory / "record.jsonl"
        script.write_text(text)
        out.write_text("")
        path = f"{self.directory / 'bin'}:{os.defpath}"
        env = {"PATH": path, "HOME": str(self.directory), "RECORD_FILE": str(out), **(before or {})}
        # The recorders may run in the background.
        subprocess.run(
            ["bash", "-c", '. "$0" "$@"; wait', str(script), *args],
            env=env,
            cwd=self.directory,
            timeout=scale(30),
            check=True,
            capture_output=True,
        )
        return [self._build_run(json.loads(line), before or {}) for line in out.read_text().splitlines()]

    def _build_run(self, record: dict, before: Mapping[str, str]) -> ScriptRun:
        env = record["env"]
        own = {k: v for k, v in env.items() if k not in BASH_VARIABLES and before.get(k) != v}
        return ScriptRun(tuple(record["argv"]), own, frozenset(before.keys() - env.keys()))


def list_template_parameters(argv: Sequence[str]) -> list[list[str]]:
    """List the parameters that launch_online_dp.py gives run_dp_template.sh, for each rank."""
    flags = dict(zip(argv[2::2], argv[3::2], strict=True))
    tensor, local = int(flags["--tp-size"]), int(flags["--dp-size-local"])
    return [
        [
            ",".join(str(n) for n in range(at * tensor, (at + 1) * tensor)),
            str(int(flags["--vllm-start-port"]) + at),
            flags["--dp-size"],
            str(int(flags["--dp-rank-start"]) + at),
            flags["--dp-address"],
            flags["--dp-rpc-port"],
            flags["--tp-size"],
        ]
        for at in range(local)
    ]


@pytest.fixture
def bash(tmp_path: Path) -> Bash:
    return Bash(tmp_path)


def read_script(*parts: str) -> str:
    return HERE.joinpath(*parts).read_text()


def import_files(*files: str, deployment: str | None = None) -> ImportResult:
    return import_scripts([str(HERE / file) for file in files], deployment)


def render(found: ImportResult) -> dict[tuple[str, str], dict]:
    """Return argv and environment of each component of the imported file, by node and name."""
    cluster = parse_cluster_file(found.text.encode(), "c.yaml", HERE).cluster
    out = {}
    for node in cluster.nodes:
        specs = components.build_specs(
            components.create_host(cluster, node, {"PATH": "/usr/bin", "HOME": "/root", **IMAGE_ENV}, scripts=())
        )
        for spec, shown in zip(specs, render_node(cluster, node, specs)["components"], strict=True):
            out[node, spec.name] = {**shown, "argv": list(spec.argv), "env": spec.env, "unset": spec.unset_env}
    return out


def parse_flags(words: list[str] | tuple[str, ...]) -> dict[str, object]:
    """Parse flags by name, and JSON in their values."""
    found: dict[str, list[str]] = {}
    name = ""
    for word in words:
        if word.startswith("-") and not word.lstrip("-").isdigit():
            name, equals, value = word.removeprefix("--").partition("=")
            found[name] = [value] if equals else []
        elif name:
            found[name].append(word)
    return {name: [json.loads(v) if v.startswith("{") else v for v in given] for name, given in found.items()}


def list_differences(kind: str, typed: ScriptRun, rendered: dict) -> Iterator[tuple[str, object, object]]:
    old, new = parse_flags(typed.argv), parse_flags(rendered["argv"])
    old = {RENAMED.get(name, name): value for name, value in old.items()}
    for name in old.keys() | (new.keys() - ADDED[kind]):
        if old.get(name) != new.get(name):
            yield name, old.get(name), new.get(name)
    for name, value in typed.env.items():
        if kind in ("rank", "router") and rendered["env"].get(name) != value:
            yield name, value, rendered["env"].get(name)
    for name in typed.removed:
        if name in rendered["env"]:
            yield name, None, rendered["env"][name]


def check_component(kind: str, typed: ScriptRun, rendered: dict) -> None:
    """Check that a component gets what the script gave it, except for ADDED and CHANGED."""
    unexpected = []
    for name, old, new in list_differences(kind, typed, rendered):
        key = name
        if name == "kv-transfer-config" and remove_keys(old, "lookup_rpc_port", MODULE) == remove_keys(
            new, "lookup_rpc_port"
        ):
            key = "lookup_rpc_port"
        headless = "--headless" in typed.argv
        if (kind, key) in CHANGED and (headless or kind == "router" or key not in ("port", "host")):
            SEEN.add((kind, key))
        else:
            unexpected.append((name, old, new))
    assert unexpected == []


def remove_keys(value: object, *keys: str) -> object:
    return json.loads(json.dumps(value), object_hook=lambda d: {k: v for k, v in d.items() if k not in keys})


def find_run(program: str, commands: list[ScriptRun]) -> ScriptRun:
    (found,) = [c for c in commands if c.argv[0] == program and "get" not in c.argv and "put" not in c.argv]
    return found


def test_one_node(bash: Bash) -> None:
    found = import_files("a3/run_yr.sh", "a3/run_glm5_w4a8_yuanrong_a3.sh")
    assert (found.notes.not_read, found.notes.unresolved) == ([], [])
    rendered = render(found)
    assert set(rendered) == {("n0", name) for name in ("etcd", "coordinator", "worker", "rank/serve/0")}
    below = bash.run(read_script("a3/run_yr.sh"))
    check_component("etcd", find_run("etcd", below), rendered["n0", "etcd"])
    check_component("worker", find_run("dscli", below), rendered["n0", "worker"])
    engine = bash.run(read_script("a3/run_glm5_w4a8_yuanrong_a3.sh"), before=IMAGE_ENV)
    check_component("rank", find_run("vllm", engine), rendered["n0", "rank/serve/0"])
    assert rendered["n0", "rank/serve/0"]["argv"][1:3] == ["serve", "/home/models/GLM-5-w4a8"]


def test_a_head_and_a_headless_node(bash: Bash) -> None:
    names = [f"a2/run_glm5_w4a8_yuanrong_a2_node{n}.sh" for n in (0, 1)]
    found = import_files("a3/run_yr.sh", *names)
    assert (found.notes.not_read, found.notes.unresolved) == ([], [])
    rendered = render(found)
    on_each_node = {(f"n{n}", name) for n in (0, 1) for name in ("worker", f"rank/serve/{n}")}
    assert set(rendered) == {("n0", "etcd"), ("n0", "coordinator"), *on_each_node}
    for at, name in enumerate(names):
        typed = find_run("vllm", bash.run(read_script(name), before=IMAGE_ENV))
        check_component("rank", typed, rendered[f"n{at}", f"rank/serve/{at}"])


PD = [f"pd/{name}" for name in ("run_etcd.sh", "run_yr_worker.sh", "proxy.sh")]
PD += [f"pd/{role}/{name}" for role in "pd" for name in ("run_dp_template.sh", "server.sh")]


def test_prefill_and_decode_on_eight_nodes(bash: Bash) -> None:
    found = import_files(*PD)
    assert (found.notes.not_read, found.notes.unresolved) == ([], [])
    rendered = render(found)
    ranks = 0
    for role, group, first in (("p", "prefill", 1), ("d", "decode", 5)):
        for at, line in enumerate(bash.run(read_script("pd", role, "server.sh"))):
            own = {"<IP_ADDRESS>": f"10.0.0.{first + at}", "--host <IP_ADDRESS>": "--host 0.0.0.0"}
            for args in list_template_parameters(line.argv):
                template = read_script("pd", role, "run_dp_template.sh")
                (typed,) = bash.run(template, args, dict(reversed(own.items())), IMAGE_ENV)
                check_component("rank", typed, rendered[f"{role}{at}", f"rank/{group}/{args[3]}"])
                ranks += 1
    assert ranks == 12
    for at, node in enumerate([f"{role}{n}" for role in "pd" for n in range(4)], 1):
        typed = bash.run(read_script("pd/run_yr_worker.sh"), replacements={"<当前节点IP>": f"10.0.0.{at}"})
        check_component("worker", find_run("dscli", typed), rendered[node, "worker"])
    check_component("etcd", find_run("etcd", bash.run(read_script("pd/run_etcd.sh"))), rendered["p0", "etcd"])
    check_component("router", find_run("python", bash.run(read_script("pd/proxy.sh"))), rendered["p0", "router"])
    relay = json.loads(rendered["p0", "relay"]["argv"][-1])
    assert (relay["host"], relay["port"], relay["router_url"]) == ("10.0.0.1", 8000, "http://127.0.0.1:8000")
    assert len(rendered) == 3 + 3 + 8 + 12 + 2


@pytest.mark.parametrize("deployment", ["merged", "separated"])
def test_deploy_env(deployment: str) -> None:
    found = import_files("cli/deploy_env.sh", deployment=deployment)
    assert (found.notes.not_read, found.notes.unresolved) == ([], [])
    rendered = render(found)
    common = {
        "trust-remote-code": [],
        "gpu-memory-utilization": ["0.9"],
        "tensor-parallel-size": ["2"],
        "seed": ["1024"],
        "served-model-name": ["qwen"],
    }
    kv = {"kv_connector": "YuanRongConnector"}
    extra = {"additional-config": [{"ascend_scheduler_config": {"enabled": True}}]}
    merged = {
        **common,
        **extra,
        **{"host": ["10.0.1.1"], "port": ["18300"], "no-enable-prefix-caching": []},
        **{"max-num-batched-tokens": ["40000"], "allowed-local-media-path": ["/models/Qwen2.5-7B-Instruct"]},
        "kv-transfer-config": [{**kv, "kv_role": "kv_both"}],
    }
    first = {
        **common,
        **extra,
        **{"host": ["10.0.1.1"], "port": ["18300"], "max-num-batched-tokens": ["45000"]},
        "kv-transfer-config": [{**kv, "kv_role": "kv_producer"}],
    }
    second = {
        **common,
        **{"host": ["10.0.1.2"], "port": ["18301"], "max-num-batched-tokens": ["45000"], "max-num-seqs": ["32"]},
        "kv-transfer-config": [{**kv, "kv_role": "kv_consumer"}],
    }
    expected = (
        {("n0", "rank/serve/0"): merged}
        if deployment == "merged"
        else {("p0", "rank/prefill/0"): first, ("d0", "rank/decode/0"): second}
    )
    assert {key for key in rendered if "rank" in key[1]} == set(expected)
    for (node, name), typed in expected.items():
        given = rendered[node, name]
        address = typed["host"][0]
        assert {k: v for k, v in parse_flags(given["argv"]).items() if k not in ADDED["rank"]} == typed
        env = {
            "HCCL_IF_IP": address,
            "DS_WORKER_ADDR": f"{address}:32451",
            "DATASYSTEM_CLIENT_LOG_DIR": "/var/log/kv/client_logs",
            "LD_LIBRARY_PATH": "/usr/local/lib/datasystem:/driver/lib64",
            **{"USING_PREFIX_CONNECTOR": "0", "VLLM_USE_V1": "1", "HCL_OP_EXPANSION_MODE": "AIV"},
        }
        assert {name: given["env"].get(name) for name in env} == env
        worker = parse_flags(rendered[node, "worker"]["argv"])
        assert {
            k: v for k, v in worker.items() if k in ("shared_memory_size_mb", "enable_worker_worker_batch_get")
        } == {
            "shared_memory_size_mb": ["614400"],
            "enable_worker_worker_batch_get": ["True"],
        }
        assert worker["worker_address"] == [f"{address}:32451"]
        assert worker["coordinator_address"] == ["10.0.1.1:31511"]
    assert "client_port: 35440" in found.text
    if deployment == "separated":
        router = rendered["p0", "router"]["argv"]
        assert "/opt/vllm-ascend/examples/load_balance_proxy_server_example.py" in router
        assert {k: v for k, v in parse_flags(router).items() if k not in ADDED["router"]} == {
            **{
                "host": ["127.0.0.1"],
                "port": ["18500"],
                "prefiller-hosts": ["10.0.1.1"],
                "prefiller-ports": ["18300"],
            },
            **{"decoder-hosts": ["10.0.1.2"], "decoder-ports": ["18301"]},
        }


@pytest.mark.parametrize(("module", "kept"), [(None, None), ("my.connector", "my.connector")])
def test_mooncake_is_converted_with_and_without_a_module_path(module: str | None, kept: str | None) -> None:
    config = {"kv_connector": "MooncakeConnectorV1", "kv_role": "kv_producer", "kv_port": "30000"}
    settings = convert_connectors(config | ({MODULE: module} if module else {}))
    assert settings.keys["mooncake"].get("module_path") == kept


def test_every_expected_change_was_seen() -> None:
    if len(SEEN) > 3:  # Not if a single test is run.
        assert CHANGED.keys() - SEEN == set()
