"""The specification of each component, from the cluster file: command line, directories, checks and ports."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.programs.conftest import BASE, CALLER, PAIR, THREE, WITH_ETCD, HostOf, by_name, flags
from tests.support.node import HAS_COORDINATOR
from yrnode.model.errors import UsageError
from yrnode.model.lifecycle import Tier
from yrnode.model.spec import RequiredPort
from yrnode.programs import health_checks
from yrnode.programs import specs as node
from yrnode.programs.base.spec import environment
from yrnode.programs.base.spec.host import Host
from yrnode.programs.base.spec.python_programs import find_script_python
from yrnode.programs.datasystem.worker_spec import has_secondary_cache
from yrnode.programs.etcd import etcd_spec
from yrnode.programs.registry import PROGRAMS
from yrnode.programs.vllm.checks.engine_progress import OVERTAKEN_PERIODS

BIN = Path(sys.executable).parent
needs_coordinator = pytest.mark.skipif(not HAS_COORDINATOR, reason="needs datasystem 0.10")


@needs_coordinator
def test_the_components_of_the_demo_in_the_order_of_their_start(demo_host: Host) -> None:
    specs = node.build_specs(demo_host)
    assert [(s.name, s.kind, s.tier, s.group, s.rank) for s in specs] == [
        ("etcd", "etcd", Tier.ETCD, None, None),
        ("coordinator", "coordinator", Tier.COORDINATOR, None, None),
        ("worker", "worker", Tier.CACHE, None, None),
        ("rank/serve/0", "rank", Tier.ENGINE, "serve", 0),
        ("rank/serve/1", "rank", Tier.ENGINE, "serve", 1),
    ]
    state = demo_host.directories.state_dir
    names = ("etcd", "coordinator", "worker", "rank-serve-0", "rank-serve-1")
    assert [s.working_dir for s in specs] == [state / name for name in names]
    assert len({s.log_file for s in specs}) == 5
    assert {s.log_file.parent for s in specs} == {demo_host.directories.log_dir}


@needs_coordinator
def test_the_gates_of_every_component(demo_host: Host) -> None:
    gates = {s.name: [c.name for c in s.gates] for s in node.build_specs(demo_host)}
    assert gates == {
        "etcd": ["write"],
        "coordinator": ["health"],
        "worker": ["coordinator", "registration", "kv"],
        "rank/serve/0": ["health", "plugins", "canary", "cache"],
        "rank/serve/1": ["health", "plugins", "canary", "cache"],
    }


def test_the_checks_that_restart_a_component_without_corroboration(demo_host: Host) -> None:
    act = {
        s.name: [c.name for c in s.checks if c.triggers_restart and c.runs_when_ready and not c.needs_corroboration]
        for s in node.build_specs(demo_host)
    }
    assert act["etcd"] == ["read"]
    # For the ring, the cache group decides.
    assert act["worker"] == ["registration", "kv", "sockets"]
    assert set(act["rank/serve/0"]) <= {"processes", "health"}


TLS = {"etcd_ca": "/t/ca", "etcd_cert": "/t/c", "etcd_key": "/t/k"}


def test_the_worker_uses_etcds_certificates_unless_it_has_its_own(create_host: HostOf) -> None:
    tls = "  tls: {ca: /t/ca, cert: /t/c, key: /t/k}\n"
    found = by_name(create_host(f"{BASE}{WITH_ETCD}etcd:\n{tls}", "n0"))
    worker = flags(found["worker"].argv)
    assert {k: v for k, v in worker.items() if k in TLS} == TLS
    assert (worker["enable_etcd_auth"], worker["etcd_address"]) == ("true", "10.0.0.1:2379")
    own = flags(found["etcd"].argv)
    assert (own["listen-client-urls"], own["peer-key-file"]) == ("https://10.0.0.1:2379", "/t/k")
    assert (own["client-cert-auth"], own["peer-client-cert-auth"]) == ("true", "true")
    text = f"{BASE}{WITH_ETCD}etcd:\n{tls}  auth: {{user: u, password_file: /t/p}}\n"
    text += "datasystem:\n  args: {etcd_cert: /t/wc, etcd_key: /t/wk}\n"
    found = by_name(create_host(text, "n0"))
    worker = flags(found["worker"].argv)
    assert (worker["etcd_ca"], worker["etcd_cert"], worker["etcd_key"]) == ("/t/ca", "/t/wc", "/t/wk")
    words = [w for spec in found.values() for w in (*spec.argv, *spec.env, *spec.env.values())]
    assert not [w for w in words if "/t/p" in w]


# etcd


def test_the_command_line_of_etcd(demo_host: Host) -> None:
    spec = by_name(demo_host)["etcd"]
    assert spec.argv[0] == environment.find_program(("etcd",), CALLER)[0]
    assert Path(spec.argv[0]).is_absolute()
    data = str(demo_host.directories.state_dir / "etcd")
    assert flags(spec.argv) == {
        "name": "n0",
        "data-dir": data,
        "listen-client-urls": "http://127.0.0.1:23579",
        "advertise-client-urls": "http://127.0.0.1:23579",
        "listen-peer-urls": "http://127.0.0.1:23580",
        "initial-advertise-peer-urls": "http://127.0.0.1:23580",
        "initial-cluster": "n0=http://127.0.0.1:23580",
        "initial-cluster-token": "demo",
        "initial-cluster-state": "new",
        "auto-compaction-mode": "periodic",
        "auto-compaction-retention": "1h",
        "quota-backend-bytes": str(etcd_spec.QUOTA_BYTES),
        "host-whitelist": "127.0.0.1,localhost",
        "cors": "http://127.0.0.1:23579",
        "logger": "zap",
    }
    assert str(spec.data_dir) == data
    assert spec.required_ports == (
        RequiredPort("127.0.0.1", 23579, "etcd.client_port"),
        RequiredPort("127.0.0.1", 23580, "etcd.peer_port"),
    )
    assert spec.url == "http://127.0.0.1:23579"
    assert {c.params["key"] for c in spec.checks if c.name in ("read", "write")} == {"/yrnode/demo/probe/n0"}


def test_etcd_of_a_single_node_listens_on_loopback_unless_it_has_certificates(create_host: HostOf) -> None:
    spec = by_name(create_host(BASE))["etcd"]
    own = flags(spec.argv)
    assert (own["listen-client-urls"], own["listen-peer-urls"]) == ("http://127.0.0.1:2379", "http://127.0.0.1:2380")
    # The member keeps its identity when more nodes are added.
    assert own["initial-advertise-peer-urls"] == "http://10.0.0.1:2380"
    assert {port.host for port in spec.required_ports} == {"127.0.0.1"}
    secure = flags(by_name(create_host(f"{BASE}etcd: {{tls: /t}}\n"))["etcd"].argv)
    assert (secure["listen-client-urls"], secure["cert-file"]) == ("https://10.0.0.1:2379", "/t/node.crt")


def test_the_cluster_file_overrides_flags_of_etcd(create_host: HostOf) -> None:
    text = BASE + "etcd: {args: {quota-backend-bytes: 16777216, auto-compaction-retention: 5m, snapshot-count: 10}}\n"
    spec = by_name(create_host(text))["etcd"]
    given = flags(spec.argv)
    assert (given["quota-backend-bytes"], given["auto-compaction-retention"], given["snapshot-count"]) == (
        *("16777216", "5m", "10"),
    )
    # etcd before 3.6 does not report its quota.
    assert next(c.params["quota"] for c in spec.checks if c.name == "alarms") == 16777216


def test_etcd_of_three_with_tls(create_host: HostOf) -> None:
    text = """
cluster: c
nodes: {a: {address: 10.0.0.1}, b: {address: 10.0.0.2}, d: {address: 10.0.0.3}, e: {address: 10.0.0.4}}
etcd: {nodes: [a, b, d], data_dir: /data/etcd, tls: {ca: /t/ca.pem, cert: /t/cert.pem, key: /t/key.pem}}
datasystem: {args: {etcd_target_name_override: etcd.c}}
groups: {serve: {ranks: {e: 1}, model: m}}
"""
    found = by_name(create_host(text, "b"))
    assert flags(found["worker"].argv)["etcd_target_name_override"] == "etcd.c"
    given = flags(found["etcd"].argv)
    assert given["initial-cluster"] == "a=https://10.0.0.1:2380,b=https://10.0.0.2:2380,d=https://10.0.0.3:2380"
    assert (given["name"], given["data-dir"]) == ("b", "/data/etcd")
    for side in ("", "peer-"):
        assert given[f"{side}trusted-ca-file"] == "/t/ca.pem"
        assert (given[f"{side}cert-file"], given[f"{side}key-file"]) == ("/t/cert.pem", "/t/key.pem")
    assert "etcd" not in by_name(create_host(text, "e"))
    worker = flags(by_name(create_host(text + WITH_ETCD, "e"))["worker"].argv)
    assert worker["etcd_address"] == "10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379"


# the worker


@pytest.mark.parametrize(
    ("args", "expected"), [("{}", False), ("{l2_cache_type: none}", False), ("{l2_cache_type: sfs}", True)]
)
def test_whether_the_worker_has_a_secondary_cache(create_host: HostOf, args: str, expected: bool) -> None:
    worker = by_name(create_host(f"{BASE}datasystem:\n  args: {args}\n", "n0"))["worker"]
    assert has_secondary_cache(worker) is expected


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("env: {READY: 600}", 1800),
        ("env: {READY: 3600}", 3600),
        ("env: {READY: soon}", 1800),
        ("env: {READY: nan}", 1800),
        ("env: {HOUR: 3600, READY: '${HOUR}'}", 3600),
        ("per_rank: {1: {env: {READY: 3600}}}", 3600),
        ("env: {READY: 3600}, start_timeout: 30m", 1800),
    ],
)
def test_the_start_timeout_of_a_rank(create_host: HostOf, keys: str, expected: float) -> None:
    keys = keys.replace("READY", "VLLM_ENGINE_READY_TIMEOUT_S")
    text = f"{BASE.partition('groups:')[0]}groups:\n  g: {{model: m, port: 8000, ranks: {{n0: 2}}, {keys}}}\n"
    assert by_name(create_host(text, "n0"))["rank/g/0"].start_timeout_s == expected


@pytest.mark.parametrize(("keys", "expected"), [("40GB", 100), ("400GB", 810), ("400GB, start_timeout: 90s", 100)])
def test_the_start_timeout_of_a_worker(create_host: HostOf, keys: str, expected: float) -> None:
    worker = by_name(create_host(f"{BASE}datasystem: {{shared_memory: {keys}}}\n", "n0"))["worker"]
    assert worker.start_timeout_s == expected


@needs_coordinator
def test_the_command_line_of_the_worker(demo_host: Host) -> None:
    spec = by_name(demo_host)["worker"]
    directory = demo_host.directories.state_dir / "worker"
    head, tail = spec.argv[: spec.argv.index("-w")], spec.argv[spec.argv.index("-w") + 1 :]
    # dscli accepts its own options only before -w.
    assert head == (str(BIN / "dscli"), "start", "-t", "90", "-d", str(directory))
    assert flags(tail) == {
        "worker_address": "127.0.0.1:24881",
        "coordinator_address": "127.0.0.1:24882",
        "shared_memory_size_mb": "512",
        "node_timeout_s": "5",
        "node_dead_timeout_s": "10",
        "unix_domain_socket_dir": str(demo_host.get_run_dir("worker")),
        "health_check_path": str(directory / "liveness"),
        "max_log_size": "100",
        "max_log_file_num": "5",
    }
    assert spec.uses_launcher
    assert spec.start_timeout_s > 90
    assert spec.required_ports == (RequiredPort("127.0.0.1", 24881, "datasystem.port"),)
    assert set(spec.stale_paths) == {
        directory / "datasystem/probe",
        demo_host.get_run_dir("worker"),
        directory / "liveness",
    }
    # `dscli stop` of another user would find the worker by it.
    assert not any("-worker_address=" in word for word in spec.argv)


def test_the_kv_check_runs_with_the_python_that_has_the_sdk(demo_host: Host) -> None:
    params = next(c.params for c in by_name(demo_host)["worker"].checks if c.name == "kv")
    # The first line of dscli may name another link to the same interpreter.
    python = Path(sys.executable).resolve()
    assert (Path(params["python"]).resolve(), params["address"]) == (python, "127.0.0.1:24881")
    assert params["env"]["DATASYSTEM_CLIENT_LOG_DIR"] == str(demo_host.directories.log_dir / "datasystem-probe")
    assert "no_proxy" in params["env"]


@needs_coordinator
@pytest.mark.parametrize(("text", "nodes"), [(BASE, ["n0"]), (PAIR, ["n1"]), (THREE, ["n0", "n1", "n2"])])
def test_the_nodes_of_etcd_have_coordinators_with_the_timeouts_of_the_workers(create_host, text, nodes) -> None:
    text += "datasystem: {node_timeout: 55s, coordinator_port: 4000}\n"
    hosts = {name: by_name(create_host(text, name)) for name in create_host(text).cluster.nodes}
    addresses = ",".join(f"10.0.0.{int(name[1]) + 1}:4000" for name in nodes)
    assert [name for name, specs in hosts.items() if "coordinator" in specs] == nodes
    assert {flags(specs["worker"].argv)["coordinator_address"] for specs in hosts.values()} == {addresses}
    given = flags(hosts[nodes[0]]["coordinator"].argv)
    assert given["coordinator_raft_initial_peers"] == (addresses if nodes[1:] else "")
    assert (given["node_timeout_s"], given["node_dead_timeout_s"]) == ("20", "60")
    assert {flags(specs["worker"].argv)["node_timeout_s"] for specs in hosts.values()} == {"20"}


@pytest.mark.parametrize(
    ("programs", "devices_flag"),
    [(WITH_ETCD, "remote_h2d_device_ids"), pytest.param("", "ascend_device_ids", marks=needs_coordinator)],
)
def test_every_setting_of_the_datasystem(create_host: HostOf, programs: str, devices_flag: str) -> None:
    spec = by_name(
        create_host(
            BASE
            + programs
            + """
datasystem:
  port: 19000
  shared_memory: 2GB
  node_timeout: 30s
  node_dead_timeout: 1m
  start_timeout: 2m
  huge_pages: true
  remote_h2d: [0, 1]
  numa: {interleave: 0-7, localalloc: true}
  cluster_name: ds2
  args: {rpc_thread_num: 32, max_log_size: 50, enable_worker_worker_batch_get: true}
"""
        )
    )["worker"]
    split = spec.argv.index("-w")
    assert spec.argv[1:split] == (
        *("start", "-t", "120", "-d", str(spec.working_dir)),
        *("--interleave", "0-7", "--localalloc"),
    )
    given = flags(spec.argv[split + 1 :])
    assert given["shared_memory_size_mb"] == "2048"
    assert (given["node_timeout_s"], given["node_dead_timeout_s"]) == ("30", "60")
    assert (given["enable_huge_tlb"], given[devices_flag]) == ("true", "0,1")
    assert given["arena_per_tenant"] == "1"
    assert given["cluster_name"] == "ds2"
    # The user's value replaces the derived one.
    assert (given["rpc_thread_num"], given["max_log_size"]) == ("32", "50")
    assert given["enable_worker_worker_batch_get"] == "true"
    assert spec.argv.count("--max_log_size") == 1
    ring = next(c.params for c in spec.checks if c.name == "registration")
    assert (ring["address"], ring["cluster_name"]) == ("10.0.0.1:19000", "ds2")


def test_huge_pages_have_one_arena_by_default(create_host: HostOf) -> None:
    def arenas(more: str) -> str | None:
        return flags(by_name(create_host(f"{BASE}datasystem: {{{more}}}\n"))["worker"].argv).get("arena_per_tenant")

    assert arenas("") is None
    assert arenas("huge_pages: true") == "1"
    assert arenas("huge_pages: true, args: {arena_per_tenant: 8}") == "8"


REMOTE = """datasystem: {huge_pages: true, remote_h2d: [0, 1]}
groups: {serve: {ranks: {n0: 1}, model: m, kv_connector: {ascend_store: {}}, env: {ENV}}}
"""


@pytest.mark.parametrize(
    ("env", "variable", "file"),
    [("", "1", {"enable_remote_h2d": True}), ("DS_ENABLE_REMOTE_H2D: 0", "0", {})],
)
def test_variable_and_file_of_a_rank_agree_on_remote_h2d(
    create_host: HostOf, env: str, variable: str, file: dict[str, bool]
) -> None:
    text = BASE[: BASE.index("groups")] + REMOTE.replace("ENV", env)
    spec = by_name(create_host(text))["rank/serve/0"]
    assert spec.env["DS_ENABLE_REMOTE_H2D"] == variable
    (content,) = spec.files.values()
    assert json.loads(content) == {"worker_addr": "10.0.0.1:18481", **file}


def script(tmp_path: Path, text: str | bytes) -> str:
    path = tmp_path / "dscli"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return str(path)


@pytest.mark.parametrize(
    ("text", "python"),
    [
        ("#!/opt/ds/bin/python\nimport sys\n", "/opt/ds/bin/python"),
        ("#! /opt/ds/bin/python3.11 -s\n", "/opt/ds/bin/python3.11"),
        ("#!/usr/bin/env python3\n", "python3"),
        ("#!/usr/bin/env -S A=1 python3.10 -u\n", "python3.10"),
        ("#!/bin/sh\n'''exec' \"/long/path/python\" \"$0\" \"$@\"\n' '''\nimport sys\n", "/long/path/python"),
        ("#!/bin/sh\n'''exec' /long/path/python \"$0\" \"$@\"\n", "/long/path/python"),
        ("#!/bin/sh\n'''exec' '/with blanks/bin/python' \"$0\" \"$@\"\n", "/with blanks/bin/python"),
        ("#!/bin/sh\n\"unclosed\n'\n", "python3"),
        ("#!/bin/sh\n", "python3"),
        ("#!\n", "python3"),
        ("#!/usr/bin/env\n", "python3"),
        (b"\x7fELF\x02\x01", "python3"),
        ("", "python3"),
    ],
)
def test_the_interpreter_is_in_the_first_lines_of_dscli(tmp_path: Path, text: str | bytes, python: str) -> None:
    assert find_script_python((script(tmp_path, text),)) == python


def test_the_interpreter_of_a_command_and_of_a_missing_file(tmp_path: Path) -> None:
    words = ("/opt/ds/bin/python", "-m", "yr.datasystem.cli.command")
    assert find_script_python(words) == "/opt/ds/bin/python"
    assert find_script_python((str(tmp_path / "none"),)) == "python3"


# the router


def with_router(more: str) -> str:
    return f"{BASE}router: {{node: n0, port: 8000, {more}}}\n"


def test_a_custom_router_command(create_host: HostOf) -> None:
    command = 'kind: command, argv: [/bin/sh, -c, "proxy $PORT"], health: /healthcheck'
    more = command + ', args: {retries: 3, quiet: true}, env: {A: "1"}'
    spec = by_name(create_host(with_router(more)))["router"]
    assert spec.argv == ("/bin/sh", "-c", "proxy $PORT", "--retries", "3", "--quiet")
    assert spec.env["A"] == "1"
    assert (spec.tier, spec.url) == (Tier.ROUTER, "http://10.0.0.1:8000")
    assert [c.params.get("url") for c in spec.gates] == ["http://10.0.0.1:8000/healthcheck"]
    assert spec.required_ports == (RequiredPort("10.0.0.1", 8000, "router.port"),)


# checks


@needs_coordinator
def test_the_list_of_known_checks_is_complete(demo_host: Host, create_host: HostOf) -> None:
    specs = [
        *node.build_specs(demo_host),
        by_name(create_host(with_router("kind: command, argv: /bin/sh")))["router"],
    ]
    specs += [by_name(create_host(THREE))[name] for name in ("etcd", "worker")]
    # Only a rank with sleep mode, a key or a relay, and a router with several models or of kind relay have these.
    # Only a worker that uses etcd has `ring`.
    special = ("ring", "sleep", "keys", "models", "resume", "handoff", "release", "relay")
    assert {s.kind: tuple(c.name for c in s.checks) for s in specs} == {
        kind: tuple(check.name for check in program.checks if check.name not in special)
        for kind, program in PROGRAMS.items()
        if kind not in ("service", "relay")
    }


@pytest.mark.parametrize(("settings", "restarts"), [("period: 1s", True), ("mode: observe", False)])
def test_wrong_answers_restart_by_default(create_host: HostOf, settings: str, restarts: bool) -> None:
    rank = by_name(create_host(f"{BASE}checks: {{rank.answers: {{{settings}}}}}\n"))["rank/serve/0"]
    assert next(c for c in rank.checks if c.name == "answers").triggers_restart is restarts


def test_the_default_limits_for_a_stall_and_for_a_stuck_request(create_host: HostOf) -> None:
    progress = next(c for c in by_name(create_host(BASE))["rank/serve/0"].checks if c.name == "progress")
    assert (progress.params["stall_timeout_s"], OVERTAKEN_PERIODS * progress.period_s) == (180, 60)


def test_the_cluster_file_configures_a_check(create_host: HostOf) -> None:
    tuning = "rank.canary: {period: 50ms, timeout: 5s, mode: observe}, etcd.read: {failures: 9, successes: 2}, "
    tuning += "rank.progress: {stall_timeout: 5m}, etcd.alarms: {mode: act}"
    text = f"{BASE}checks: {{{tuning}}}\n"
    specs = by_name(create_host(text))
    canary = next(c for c in specs["rank/serve/0"].checks if c.name == "canary")
    assert (canary.params["idle_s"], canary.params["answer_s"], canary.gate_period_s) == (0.05, 5.0, 0.05)
    assert canary.period_s < 0.05, "the check runs more often than it sends prompts to an idle rank"
    assert not canary.triggers_restart
    assert canary.gate, "mode observe applies only after the start"
    progress = next(c for c in specs["rank/serve/0"].checks if c.name == "progress")
    assert progress.params["stall_timeout_s"] == 300.0
    read = next(c for c in specs["etcd"].checks if c.name == "read")
    assert (read.failure_threshold, read.success_threshold, read.period_s, read.triggers_restart) == (9, 2, 1.0, True)
    alarms = next(c for c in specs["etcd"].checks if c.name == "alarms")
    assert not alarms.triggers_restart, "the file cannot make this check restart a component"


def test_unknown_checks_are_rejected_on_every_node(create_host: HostOf) -> None:
    tuning = "rank.progres: {}, etcd.read: {period: 2s}, node.disk: {}, rank.canary: {stall_timeout: 9s}"
    text = f"{PAIR}checks: {{{tuning}}}\n"
    for name in ("n0", "n1"):
        with pytest.raises(UsageError) as e:
            node.build_specs(create_host(text, name))
        assert e.value.lines == (
            "checks.rank.progres: there is no such check; use one of "
            "rank.process, rank.processes, rank.health, rank.engine, rank.progress, rank.generate, rank.plugins, "
            "rank.keys, rank.sleep, rank.canary, rank.cache, rank.answers, rank.speed, rank.handoff, rank.release, "
            "rank.resume, rank.template",
            "checks.node.disk: there is no such check; use one of " + ", ".join(ALL_CHECKS),
            "checks.rank.canary.stall_timeout: this check does not have it; remove it",
        )


ALL_CHECKS = list(health_checks.list_checks())


# programs


def test_programs_beside_the_python_of_yrnode_come_first(tmp_path: Path) -> None:
    in_path = tmp_path / "dscli"
    in_path.write_text("#!/bin/sh\n")
    in_path.chmod(0o700)
    assert environment.find_program(("dscli", "x"), {"PATH": str(tmp_path)}) == (str(BIN / "dscli"), "x")
    assert environment.find_program(("no-such",), CALLER) == ("no-such",)
    env = environment.prepend_program_dir({"PATH": "/a:/b"}, ("/opt/ds/bin/dscli",))
    assert env == {"PATH": "/opt/ds/bin:/a:/b"}
    assert environment.prepend_program_dir({"PATH": "/a:/b"}, ("/b/x",)) == {"PATH": "/b:/a"}
    assert environment.prepend_program_dir({"PATH": "/a"}, ("unresolved",)) == {"PATH": "/a"}


def test_output_files_of_a_worker_include_its_own_log(demo_host: Host) -> None:
    specs = by_name(demo_host)
    logs = specs["worker"].working_dir / "datasystem/logs"
    assert node.list_output_files(specs["worker"]) == [specs["worker"].log_file]
    logs.mkdir(parents=True)
    (logs / "datasystem_worker.INFO.log").write_text("x")
    assert node.list_output_files(specs["worker"]) == [specs["worker"].log_file, logs / "datasystem_worker.INFO.log"]
    assert node.list_output_files(specs["etcd"]) == [specs["etcd"].log_file]
