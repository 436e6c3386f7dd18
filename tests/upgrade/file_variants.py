"""Cluster files with all keys and spellings of the earlier releases, by themselves and in seeded combinations."""

from __future__ import annotations

import random

BASE = {
    "cluster": "c",
    "nodes.a.address": "10.0.0.1",
    "nodes.b.address": "10.0.0.2",
    "groups.p.ranks": "{a: 2}",
    "groups.p.model": "/models/m",
    "groups.d.ranks": "{b: 2}",
    "groups.d.model": "/models/m",
}
PAIR = {
    "groups.p.role": "producer",
    "groups.p.peer": "d",
    "groups.d.role": "consumer",
    "groups.d.peer": "p",
    "groups.p.kv_connector.mooncake": "{}",
    "groups.d.kv_connector.mooncake": "{}",
}
ROUTER = {"router.node": "a", "router.script": "./proxy.py", "router.prefill": "p", "router.decode": "d"}
REPLICAS = {"router.node": "b", "router.kind": "vllm-router", "router.groups": "[p, d]"}
OWN_ROUTER = {"router.node": "a", "router.kind": "command", "router.argv": "[./r, -x]", "router.health": "/up"}
OWN_ROUTER["router.groups"] = "[p]"
TLS = {"etcd.tls.ca": "ca.pem", "etcd.tls.cert": "/pki/c.pem", "etcd.tls.key": "../k.pem"}
AUTH = {**TLS, "etcd.auth.user": "node", "etcd.auth.password_file": "./password"}
AUTH["datasystem.args"] = "{etcd_cert: /pki/w.pem, etcd_key: /pki/w.key}"
STORE = {"groups.p.kv_connector.ascend_store": "{}"}

BOOLEANS = ("true", "false")
DURATIONS = ("90s", "2m", "1h", "1.5m", "45000ms")
PATHS = ("/srv/x", "./x", "x/../y", '"/srv/with space"')
VARIABLES = ("{A: 1, B: true, C: 1.10, D: ''}", "{A: '$HOME/x', PATH: '/x:${PATH}'}", "{VLLM_HOST_IP: 10.9.9.9}")
FLAGS = (
    "{max_model_len: 4096, dtype: bfloat16, seed: 010}",
    "{enforce-eager: true, enable-prefix-caching: false, gpu-memory-utilization: 0.90}",
    "{served-model-name: [x, y], compilation-config: {cudagraph_mode: FULL, sizes: [1, 2]}}",
    "{additional-config.a_b: 1, api-key: secret, shutdown-timeout: 5}",
    "{pipeline-parallel-size: 2, block-size: 128}",
    "{api-server-count: 2, watchdog-config: false}",
    "{enable-fault-tolerance: true, all2all-backend: deepep_low_latency}",
    "{nnodes: 2}",
)
CHOICES = {
    "nodes.a.nic": ("eth1", "lo"),
    "nodes.a.env": VARIABLES,
    "nodes.a.api.listen": ("10.0.0.1:8000", "0.0.0.0:8471"),
    **dict.fromkeys(("nodes.a.state_dir", "nodes.a.run_dir", "nodes.a.log_dir"), PATHS),
    **dict.fromkeys(("state_dir", "run_dir", "log_dir", "etcd.data_dir", "restarts.compile_dir"), PATHS),
    "bin.vllm": ("./vllm", "[conda, run, -n, serve, vllm]", "[/opt/python3, -m, yrnode.fake_vllm]"),
    "bin.dscli": ("/opt/dscli", "[env, dscli]"),
    "bin.etcd": ("/opt/etcd", "[nice, etcd]"),
    "bin.python": ("python3", "[/opt/python, -u]"),
    "bin.vllm_router": ("/opt/vllm-router",),
    "env_from": ("[]", "[/opt/set_env.sh, ./more.sh]"),
    "env": VARIABLES,
    "etcd.nodes": ("[a]", "[b]"),
    "etcd.external": ('["http://10.0.0.9:2379", "http://10.0.0.8:2379"]',),
    "etcd.client_port": ("12379",),
    "etcd.peer_port": ("12380",),
    "etcd.client": ("gateway", "etcd3"),
    "etcd.user": ("root",),
    "etcd.args": ("{quota-backend-bytes: 1000000000, log-level: warn}",),
    "datasystem": ("false", "true"),
    **dict.fromkeys(("datasystem.enabled", "datasystem.huge_pages", "datasystem.numa.localalloc"), BOOLEANS),
    "datasystem.port": ("18500",),
    "datasystem.shared_memory": ("2GB", "512000MB", "1TB", "2GiB", "1.5GB"),
    "datasystem.node_timeout": ("5s", "20000ms"),
    **dict.fromkeys(("datasystem.node_dead_timeout", "datasystem.start_timeout"), DURATIONS),
    **{f"datasystem.numa.{key}": ("0", "0-3") for key in ("interleave", "cpunodebind", "physcpubind", "membind")},
    "datasystem.numa.preferred": ("1",),
    "datasystem.cluster_name": ("cache",),
    "datasystem.on_worker_restart": ("keep", "group"),
    "datasystem.args": ("{v: 1, arena_per_tenant: 2}",),
    "groups.p.ranks": ("{a: 1}", "{a: 2, b: 0}", "{a: 4}"),
    "groups.p.model": ("org/name", "./model"),
    "groups.p.tensor_parallel": ("1", "2"),
    "groups.p.devices": ("{a: [4, 5]}", "{a: [7, 3]}"),
    "groups.p.mode": ("external", "headless"),
    "groups.d.mode": ("headless",),
    "groups.p.port": ("7000",),
    "groups.p.rpc_port": ("13345",),
    "groups.p.args": FLAGS,
    "groups.p.env": VARIABLES,
    "groups.p.unset": ("[HOME, PYTHONHASHSEED]", "[VLLM_HOST_IP]"),
    "groups.p.user": ("root",),
    "groups.p.start_timeout": DURATIONS,
    "groups.p.standby": BOOLEANS,
    "groups.p.restart_with": ("[d]",),
    "groups.p.nodes.a.args": FLAGS,
    "groups.p.nodes.a.env": VARIABLES,
    "groups.p.kv_connector.ascend_store.backend": ("yuanrong", "mooncake"),
    "groups.p.kv_connector.ascend_store.extra": ("{load_async: true}",),
    **dict.fromkeys(("restarts.max_delay", "restarts.group_max_delay", "restarts.recovery_timeout"), DURATIONS),
    "restarts.limit": ("0", "5"),
    **dict.fromkeys(("restarts.read_ahead", "network.check_addresses"), BOOLEANS),
    "network.timeout": DURATIONS,
    "checks": (
        "{rank.canary: {period: 1m, timeout: 20s, failures: 2, successes: 2, mode: observe}}",
        "{rank.progress: {stall_timeout: 5m, mode: act}, worker.ring: {failures: 9}}",
    ),
    "api.listen": ("127.0.0.1:9000", "0.0.0.0:8470"),
}
PAIR_CHOICES = {
    "groups.p.kv_connector.mooncake.kv_port": ("30100", "20000"),
    "groups.p.kv_connector.mooncake.engine_id": ("0", "first"),
    "groups.p.kv_connector.mooncake.use_ascend_direct": BOOLEANS,
    "groups.p.kv_connector.mooncake.module_path": (
        "own.connector",
        "vllm_ascend.distributed.mooncake_connector",
        "''",
    ),
    "groups.p.kv_connector.mooncake.extra": ("{a: [1]}",),
}
ROUTER_CHOICES = {
    "router.port": ("8100",),
    "router.user": ("root",),
    "router.args": ("{log-level: debug}",),
    "router.env": VARIABLES,
}
LAYOUTS = (
    ({}, CHOICES),
    (STORE, CHOICES),
    (AUTH, CHOICES),
    ({**STORE, "datasystem.huge_pages": "true", "datasystem.remote_h2d": "[0, 1]"}, CHOICES),
    ({**PAIR, **STORE, **ROUTER}, CHOICES | PAIR_CHOICES | ROUTER_CHOICES),
    (REPLICAS, CHOICES | ROUTER_CHOICES),
    (OWN_ROUTER, CHOICES | ROUTER_CHOICES),
    ({"groups.p.tensor_parallel": "2"}, CHOICES | {"groups.p.devices": ("{a: [3, 1, 7, 5]}",)}),
)
SERVICE = "{{argv: [redis-server, --bind, <address>], nodes: [a], {}}}"
SECOND_CHOICES = {
    "api.peer_port": ("8500",),
    "network.trusted": ("true",),
    "groups.p.mode": ("hybrid",),
    "groups.p.model": ("/models/m/",),
    "groups.p.args": (*FLAGS, "{config: /srv/vllm.yaml}", "{--enforce-eager: yes, enable-chunked-prefill: no}"),
    "groups.p.env": (*VARIABLES, "{A: True, PATH: '/x:$PATH'}"),
    "groups.p.per_rank": ("{1: {args: {seed: 2}, env: {A: 1}, port: 7310}}",),
    "services.s": (
        SERVICE.format("check: 'tcp://<address>:6379', needed_by: [p], env: {A: 1}, user: root"),
        SERVICE.format("part_of: p, start_timeout: 1h30m"),
    ),
    "notify": (
        "{nodes: [a], port: 8600, language: zh, receivers: {o: {kind: feishu, url_file: ./u, secret_file: ./s}}}",
        "{proxy: 'http://10.0.0.9:3128', receivers: {o: {kind: dingtalk, url: 'https://h.example/x', secret: s}}}",
    ),
    "checks": ("{rank.canary: {mode: off}, rank.answers: {mode: act}}",),
}
SPARE = {"nodes.c.address": "10.0.0.3", "spares": "{nodes: [c], after: 5m, at_most_every: 2h, automatic: false}"}
SPLIT_RANK = {"groups.d.ranks": "{b: 1, c: 1}", "groups.d.nodes_per_rank": "2", "groups.d.tensor_parallel": "2"}
ROUTERS = {"router.nodes": "[a, b]", "router.address": "10.0.0.100", "bin.keepalived": "/opt/k", "bin.nft": "/opt/n"}
SECOND_LAYOUTS = (
    (STORE, SECOND_CHOICES),
    (SPARE, {}),
    ({"nodes.c.address": "10.0.0.3", **SPLIT_RANK}, {}),
    ({"router.kind": "vllm-router", "router.groups": "[p, d]", **ROUTERS}, {}),
    ({**PAIR, **STORE, **ROUTER}, {"router.kind": ("layerwise-proxy",), "router.prefill": ("[p]",), **PAIR_CHOICES}),
)
"""With what 0.2.0 has added, or reads otherwise."""
RELAYS = (
    "true",
    "{max_wait: 5m, max_waiting: 9, max_bytes: 2GB, max_body: 1MB, max_resuming: 4}",
    "{hold_headers: 2s, refuse_for: 5m, processes: 2, router_port: 8100}",
)
THIRD_CHOICES = {
    "nodes.a.ssh": ("admin@a.example",),
    "groups.p.kv_connector.ascend_store.client": ("{request_timeout_ms: 9000}",),
    "services.s": ("{nodes: [a], argv: [/bin/prog, FALSE, 1.10]}",),
}
LAYERWISE = {f"groups.{name}.kv_connector.mooncake.connector": "MooncakeLayerwiseConnector" for name in ("p", "d")}
THIRD_LAYOUTS = (
    (STORE, THIRD_CHOICES),
    (REPLICAS, {"router.relay": RELAYS}),
    ({**PAIR, **ROUTER, "router.relay": "true"}, {}),
    ({**PAIR, **ROUTER, **LAYERWISE, "router.kind": "layerwise-proxy"}, {}),
)
"""The same for 0.3.0."""
FOURTH_CHOICES = {
    "deploy": (
        "{image: 'serving:2', container_options: [--shm-size=64g], mounts: ['/data:rw']}",
        "{programs: {etcd: ./etcd}, packages: ./wheels, python: /opt/python3}",
    ),
    "groups.p.kv_connector.extra": ("{kv_load_failure_policy: recompute}", "{kv_load_failure_policy: fail}"),
    "groups.p.start_timeout": ("1d",),
    "restarts.only_exits": BOOLEANS,
    "warn_only": ("[NPUs]",),
}
ENTRY_CHOICES = {
    "router.guard": BOOLEANS,
    "router.paths": ("[/metrics]",),
    "router.relay": ("{tls: {cert: ./c.pem, key: ./k.pem}}",),
}
FOURTH_LAYOUTS = ((STORE, FOURTH_CHOICES), ({**REPLICAS, **STORE, "router.kind": "relay"}, ENTRY_CHOICES))
"""The same for 0.4.0."""
FIFTH_CHOICES = {
    "datasystem.breaker": ("{enabled: false}", "{lookup_timeout: 2s, copy_timeout: 10s, batch_size: 32MB}"),
    "deploy": ("{programs: {dscli: ./dscli}}",),
    "groups.p.args": (
        "{max-model-len: [4096, -tp, 2, -ep, -O3, -cc.mode=3, --seed, -1]}",
        "{max-model-len: [4096, -asc, 2, --served, a, b], pipeline: 2, tp: 2}",
        "{seed: [1, --kv_t.kv_connector=AscendStoreConnector, --kv-transfer.kv_role, kv_both]}",
    ),
    "warn_only": ("[handoff, connections]",),
}
RELAYED_STAGES = {**PAIR, "router.node": "a", "router.kind": "relay", "router.prefill": "p", "router.decode": "d"}
HANDOFF_CHOICES = {"checks": ("{rank.handoff: {mode: observe}, rank.release: {mode: observe}}",)}
FIFTH_LAYOUTS = ((STORE, FIFTH_CHOICES), (RELAYED_STAGES, HANDOFF_CHOICES))
"""The same for 0.5.0."""


def format_file(settings):
    """`settings`: texts of values by their dotted keys. A key replaces the value of an earlier parent."""
    tree = {}
    for key, value in settings.items():
        *parents, name = key.split(".")
        node = tree
        for parent in parents:
            if not isinstance(node.get(parent), dict):
                node[parent] = {}
            node = node[parent]
        node[name] = value
    return "".join(_format_lines(tree, ""))


def _format_lines(tree, indent):
    for name, value in tree.items():
        if isinstance(value, dict):
            yield f"{indent}{name}:\n"
            yield from _format_lines(value, f"{indent}  ")
        else:
            yield f"{indent}{name}: {value}\n"


def list_variants(layouts):
    """Each value once by itself. A release rejects some of them."""
    texts = []
    seen = set()
    for layout, choices in layouts:
        new = [(key, value) for key, values in choices.items() for value in values if (key, value) not in seen]
        seen.update(new)
        texts += [format_file(BASE | layout | dict(setting)) for setting in ((), *([item] for item in new))]
    return texts


def list_combinations(count):
    rng = random.Random(1)
    texts = []
    for _ in range(count):
        layout, choices = rng.choice(LAYOUTS)
        chosen = {key: rng.choice(choices[key]) for key in rng.sample(sorted(choices), 6)}
        texts.append(format_file(BASE | layout | chosen))
    return texts
