"""Changes of etcd and of a real datasystem, and the cached blocks after a change of a group."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.programs.preflight.test_model_files import model as create_model
from tests.support import etcd_nodes, rank_client, vllm
from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster, get_config
from tests.support.cluster_file import DEFAULT_WORKER_TIMES, REMOVED, address
from tests.support.etcd import ETCD
from tests.support.node import BIN, CACHE_COMPONENTS
from tests.support.revisions import get_target, read_command_line, run_command

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.node.revisions.validation.FILE_PERIOD_S": 1.0}),
]


def test_three_members_of_etcd_change() -> None:
    with changing_cluster(3, {"n1": 1}) as c:
        c.change({"etcd.nodes": ["n0", "n1", "n2"]})
        c.distribute_file()
        c.start()
        c.wait_ready()
        c.wait("good", lambda: [target["good"] for target in get_config(c["n0"])["targets"]] == [1] * 4)
        c.run_steps(wrong_flag_stops_at_the_first_member, upgrade_one_member_at_a_time, apply_fixed_keys_locally)


def wrap_program(c: ChangingCluster, original: Path) -> Path:
    """Another path for the program. Its processes have UPGRADED in their environment."""
    program = c.dir / "upgraded/bin" / original.name
    if not program.parent.exists():
        program.parent.mkdir(parents=True)
        # yrnode finds the release of the datasystem beside its program.
        (c.dir / "upgraded/lib").symlink_to(BIN.parent / "lib")
    command = f"os.execve('{original}', sys.argv, dict(os.environ, UPGRADED='1'))"
    # The first line of dscli also names the Python that has the SDK.
    program.write_text(f"#!{sys.executable}\nimport os, sys\n{command}\n")
    program.chmod(0o755)
    return program


def is_upgraded(pid: int) -> bool:
    return b"UPGRADED=1" in Path(f"/proc/{pid}/environ").read_bytes()


def wrong_flag_stops_at_the_first_member(c: ChangingCluster) -> None:
    pids = c.pids()
    c.change({"etcd.args": {"snapshot-countz": 150}})
    assert "etcd on n0 rolls back to revision 1" in c.apply("--rollout", on="n1", code=1)
    c.wait_for_target("etcd", revision=1)
    assert [name for name, pid in c.pids().items() if pids[name] != pid] == ["n0 etcd"]


def upgrade_one_member_at_a_time(c: ChangingCluster) -> None:
    ranks, seen = c.pids("rank"), {node: len(node.events()) for node in c.list_running()}
    c.change({"etcd.args": {"snapshot-count": 150}, "bin.etcd": wrap_program(c, ETCD)})
    c.apply("--rollout", on="n1")
    assert all(map(is_upgraded, c.pids("etcd").values()))
    events = sorted(
        (event["at"], node.name, event["type"])
        for node, count in seen.items()
        for event in node.events()[count:]
        if event["target"] == "etcd" and event["type"] in ("stopping", "ready")
    )
    assert [event[1:] for event in events] == [(name, kind) for name in c.nodes for kind in ("stopping", "ready")]
    assert c.pids("rank") == ranks


def apply_fixed_keys_locally(c: ChangingCluster) -> None:
    c.change({"etcd.client_port": c.port + 1, "etcd.peer_port": c.port + 2})
    c.change({f"nodes.{name}.log_dir": f"./{name}/other" for name in c.nodes})
    c.change({SEQS: 12})
    c.distribute_file()
    assert "systemctl stop yrnode" in run_command(c["n0"], "apply", "--local", code=1)
    for name in ("n1", "n2", "n0"):
        assert c[name].stop() == 0
        assert f"revision 4 is current on {name}" in run_command(c[name], "apply", "--local")
    c.start()
    c.wait_ready()
    c.wait_for_config(revision=4)
    c.wait_for_target(revision=1, pending=True)
    c.wait("members", lambda: etcd_nodes.has_all_members(c))
    assert etcd_nodes.list_members(c["n0"]).keys() == c.nodes.keys()
    assert list((c.dir / "n1/other").rglob("*serve*"))


def test_a_worker_joins_the_running_cache_and_another_one_leaves() -> None:
    """Before the tests that share a node, so that the two stacks do not run at the same time."""
    with changing_cluster(3, {"n0": 1}, cache=True) as c:
        later = c.file["nodes"]["n2"]
        c.change({"nodes.n2": REMOVED, **DEFAULT_WORKER_TIMES})
        c.distribute_file()
        c["n0"].start()
        c["n1"].start()
        c.wait_for_target(good=1)
        c.wait_for_target("cache", good=1)
        c.change({"nodes.n2": later})
        replace_node_with_worker(c)


def replace_node_with_worker(c: ChangingCluster) -> None:
    c.change({"nodes.n1": REMOVED})
    c.change({"groups.serve.ranks": {"n0": 1, "n2": 1}})
    worker = c.pids()["n0 worker"]
    output = c.apply()
    assert "the worker of n2 joins the running cache" in output
    assert "the worker of n1 leaves the cache now" in output
    c.wait_for_config(unused_nodes=["n1"])
    c.write_file("n2")
    c["n2"].start()
    c.wait_for_target("cache", pending=False)
    assert "cache" not in run_command(c["n2"], "rollout")
    assert c.pids()["n0 worker"] == worker
    of_first_node = {f"n0 {name}" for name in ("etcd", *CACHE_COMPONENTS, "rank/serve/0")}
    assert c.pids().keys() == {*of_first_node, "n2 worker", "n2 rank/serve/1"}
    assert rank_client.ask(f"http://{address(2)}:{c.port}", 60)["choices"]


@pytest.fixture(scope="module")
def c() -> Iterator[ChangingCluster]:
    """One node with a cache worker."""
    with changing_cluster(1, {"n0": 1}, cache=True) as found:
        found.change({"groups.serve.model": create_model(found.dir / "v1/glm")})
        found.distribute_file()
        found.start()
        for target in ("etcd", "cache", "serve"):
            found.wait_for_target(target, good=1)
        yield found


def is_cached(c: ChangingCluster, word: str) -> bool:
    """Send a long prompt of this word, and return whether the rank has read it from the worker."""
    url = f"http://{address(0)}:{c.port}"

    def read_hits() -> int:
        series = vllm.series(vllm.page(url))
        return next(int(float(value)) for name, value in series.items() if "external_prefix_cache_hits" in name)

    before = read_hits()
    tokens = rank_client.ask(url, 60, prompt=f"{word} " * 2000)["usage"]["prompt_tokens"]
    # The prompts of yrnode's own checks are much shorter.
    return read_hits() - before > tokens / 2


def test_a_harmless_flag_keeps_the_blocks(c: ChangingCluster) -> None:
    workers, rank = c.pids("worker"), c.pids("rank")
    assert not is_cached(c, "flag")
    c.change({SEQS: 16})
    assert "cache" not in c.apply("--rollout")
    assert c.pids("worker") == workers
    assert c.pids("rank") != rank
    assert is_cached(c, "flag")


def test_a_model_finds_its_blocks_again_unless_its_weights_were_overwritten(c: ChangingCluster) -> None:
    node, workers, first_file = c["n0"], c.pids("worker"), c.file
    first_revision = get_config(node)["revision"]
    new = create_model(c.dir / "glm-2")
    assert not is_cached(c, "model")
    c.change({"groups.serve.model": new})
    c.apply("--rollout")
    assert f" serve {new} " in read_command_line(node.pids()["rank/serve/0"])
    assert not is_cached(c, "model")

    c.change({"groups.serve.model": create_model(c.dir / "v2/glm")})
    preview = c.apply("--dry-run")
    assert "hash seed of serve" in preview
    assert "empties the cache" not in preview

    c.file = first_file
    assert f"this file is revision {first_revision}, older than the current one" in c.apply("--rollout")
    assert is_cached(c, "model")

    c.change({"groups.serve.model": new})
    c.apply()
    next(new.glob("*.safetensors")).touch()
    c.wait("the changed file", lambda: "blocks are lost" in run_command(node, "rollout", "--dry-run"))
    assert "hash seed of serve" in c.apply("--rollout")
    assert not is_cached(c, "model")
    assert c.pids("worker") == workers
    assert "no change" in c.apply()


def test_other_weights_get_a_hash_seed_or_else_an_empty_cache(c: ChangingCluster) -> None:
    workers = c.pids("worker")
    assert not is_cached(c, "seed")
    c.change({"groups.serve.args.revision": "v2"})
    assert "hash seed of serve" in c.apply("--rollout")
    assert c.pids("worker") == workers
    assert not is_cached(c, "seed")

    pids = c.pids()
    c.change({"groups.serve.args.revision": "v3", "groups.serve.env.PYTHONHASHSEED": 0})
    output = c.apply("--rollout")
    settings = "PYTHONHASHSEED, revision"
    assert f"the change of {settings} empties the cache" in output
    assert f"also cache, because the cached blocks are not valid after serve changes {settings}" in output
    assert [name for name, pid in c.pids().items() if pids[name] == pid] == ["n0 etcd"]
    assert not is_cached(c, "seed")


@pytest.mark.parametrize(
    ("target", "component", "flag", "key", "program"),
    [
        ("cache", "worker", "datasystem.args.max_client_num", "bin.dscli", BIN / "dscli"),
        ("etcd", "etcd", "etcd.args.snapshot-count", "bin.etcd", ETCD),
    ],
    ids=["cache", "etcd"],
)
def test_a_wrong_flag_rolls_back_and_an_upgrade_restarts_no_rank(
    c: ChangingCluster, target: str, component: str, flag: str, key: str, program: Path
) -> None:
    node, ranks = c["n0"], c.pids("rank")
    revision = get_target(node, target)["revision"]
    # Otherwise `apply` would reject a flag that the worker does not have.
    c.change({f"{flag}z": 150, "warn_only": ["datasystem flags"]})
    c.apply()
    assert f"rolls back to revision {revision} " in run_command(node, "rollout", target, code=1)
    c.wait_for_target(target, revision=revision)

    c.change({f"{flag}z": REMOVED, flag: 150, key: wrap_program(c, program)})
    assert re.search(f"{key} .* needs a rollout of {target}", c.apply("--rollout"))
    pid = node.pids()[component]
    assert f"{flag.rpartition('.')[2]}=150" in read_command_line(pid)
    assert is_upgraded(pid)
    assert c.pids("rank") == ranks
