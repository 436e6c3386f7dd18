"""A file above a limit is refused in one line, one at the limit is read, and a stored revision always opens."""

import os
import resource
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from yrnode.config import hccl, limits
from yrnode.config.load import ClusterFile, parse_cluster_file
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import Renderer
from yrnode.programs.base.spec.environment import expand_variables, expand_words
from yrnode.store import codec

ETCD_REQUEST_BYTES = 1536 * 1024


def format_file(group: str = "", rest: str = "", nodes: int = 1, ranks: int = 1, prefix: str = "n") -> str:
    """One group on all nodes."""
    names = [f"{prefix}{n}" for n in range(nodes)]
    lines = [f"  {name}:\n    address: 10.0.{n // 200}.{n % 200 + 1}" for n, name in enumerate(names)]
    counts = repeat(prefix + "{0}: " + str(ranks), nodes)
    groups = f"groups:\n  g: {{model: /m, ranks: {{{counts}}}, {group}}}"
    return "\n".join(["cluster: c", "nodes:", *lines, groups, rest, ""])


def repeat(pattern: str, count: int) -> str:
    return ", ".join(pattern.format(n, n + 1) for n in range(count))


def format_doubling(count: int, first: str = "x") -> str:
    return f"{{V0: '{first}', " + repeat("V{1}: '${{V{0}}}${{V{0}}}'", count) + "}"


def read(text: str) -> ClusterFile:
    return parse_cluster_file(text.encode(), "c.yaml", Path("/"))


TEXT = "x" * 100_000
ONE_PROCESS = "one process gets more than 2 MB"
REFUSED: dict[str, tuple[Callable[[], str], str]] = {
    "bytes": (lambda: format_file(rest="#" * limits.MAX_BYTES), "the file has more than 1 MB"),
    "brackets": (lambda: format_file(rest="x: " + "[" * 100_000), "nested in more than 40 levels"),
    "brackets after a tab": (lambda: "x:\t" + "[" * 100_000, "nested in more than 40 levels"),
    "commas": (lambda: format_file(rest=f"x: [{'1,' * 400_000}]"), "more than 50,000 values"),
    "aliases of a list": (
        lambda: format_file(rest=f"a: &a [{repeat('1', 300)}]\nb: [{repeat('*a', 300)}]"),
        "more than 50,000 values",
    ),
    "aliases of a text": (
        lambda: format_file(f"args: {{a: &a {TEXT}, b: [{repeat('*a', 200)}]}}"),
        "aliases repeat more than 16 MB",
    ),
    "aliases of a key": (
        lambda: format_file(rest=f"a: &a {{? {TEXT} : 1}}\nb: {{<<: [{repeat('*a', 200)}]}}"),
        "aliases repeat more than 16 MB",
    ),
    "digits": (lambda: format_file(rest=f"env: {{HCCL_IF_BASE_PORT: {'9' * 5000}}}"), "more than 300 digits"),
    "digits of a duration": (lambda: format_file(f"start_timeout: {'9' * 5000}s"), "more than 300 digits"),
    "JSON": (lambda: format_file(f"args: {{kv-transfer-config: '{'[' * 5000}'}}"), "more than 40 levels"),
    "dots": (lambda: format_file(f"args: {{{'a.' * 400}a: 1}}"), "more than 40 levels"),
    "nodes": (lambda: format_file(nodes=5001), "nodes: there are 5,001, and the limit is 5,000"),
    "names": (lambda: format_file(nodes=3400, prefix="n" * 58), "names together have more than 200 KB"),
    "groups": (
        lambda: format_file().replace("  g: ", "  g: &g ") + "".join(f"  g{n}: *g\n" for n in range(2000)),
        "groups: there are 2,001",
    ),
    "services": (
        lambda: format_file(rest=f"services: {{s: &s {{argv: a, nodes: [n0]}}, {repeat('s{0}: *s', 2000)}}}"),
        "services: there are 2,001",
    ),
    "routers": (
        lambda: format_file(rest=f"router: {{kind: vllm-router, nodes: [{repeat('n{0}', 257)}]}}", nodes=257),
        "router.nodes: there are 257",
    ),
    "tensor_parallel": (lambda: format_file("tensor_parallel: 1000000000"), "g.tensor_parallel: a rank would have"),
    "pipeline": (
        lambda: format_file("tensor_parallel: 8, args: {pipeline_parallel_size: 129}"),
        "pipeline-parallel-size: a rank would have more than 1,024 NPUs",
    ),
    "context of a node": (
        lambda: format_file("nodes: {n0: {args: {prefill-context-parallel-size: 99999999999}}}"),
        "n0.args.prefill-context-parallel-size: a rank would have",
    ),
    "ranks": (lambda: format_file(ranks=10**9), "ranks.n0: the ranks on n0 would have more than 1,024 NPUs"),
    "headless ranks": (lambda: format_file("mode: headless", ranks=10**30), "the ranks on n0 would have"),
    "all NPUs": (lambda: format_file(nodes=101, ranks=1000), "more than 100,000 NPUs"),
    "variables": (lambda: format_file(rest=f"env: {format_doubling(60)}"), f"env.V20: {ONE_PROCESS}"),
    "variables of the host": (lambda: format_file(f"env: {format_doubling(60, '${PATH}')}"), ONE_PROCESS),
    "variables of a rank": (lambda: format_file(f"per_rank: {{0: {{env: {format_doubling(60)}}}}}"), ONE_PROCESS),
    "variables of a router": (
        lambda: format_file(rest=f"router: {{node: n0, kind: vllm-router, env: {format_doubling(60)}}}"),
        f"router.env.V20: {ONE_PROCESS}",
    ),
    "words of a service": (
        lambda: format_file(rest=f"services: {{s: {{nodes: [n0], env: {{A: {TEXT}}}, argv: [a, '{'${A}' * 30}']}}}}"),
        f"services.s: {ONE_PROCESS}",
    ),
    "all processes": (
        lambda: format_file(f"env: {{A: {TEXT}}}", nodes=10, ranks=200),
        "all processes together get more than 128 MB",
    ),
}


LARGE = ("commas", "nodes", "names")
"""The YAML parser needs seconds to reach their limit."""


@pytest.mark.parametrize("name", [pytest.param(n, marks=pytest.mark.long if n in LARGE else ()) for n in REFUSED])
def test_a_file_above_a_limit_is_refused_in_one_line(name: str) -> None:
    create, expected = REFUSED[name]
    with pytest.raises(limits.AboveLimit) as caught:
        read(create())
    [line] = caught.value.lines
    assert expected in line


@pytest.mark.parametrize(
    "text",
    [
        format_file("tensor_parallel: 8, args: {pipeline-parallel-size: 128}"),
        format_file(ranks=1024),
        format_file(rest=f"env: {format_doubling(16)}"),
        format_file(f"args: {{a: '{'[' * 40}{']' * 40}', b: '[\"{'[' * 100}\"]', c: {'9' * 300}}}"),
    ],
    ids=["NPUs of a rank", "ranks of a node", "variables", "JSON and digits"],
)
def test_a_file_at_a_limit_is_read(text: str) -> None:
    assert read(text).cluster.groups


@pytest.mark.parametrize("command", ["render", "check"])
def test_a_command_refuses_it_with_little_memory(command: str, tmp_path: Path) -> None:
    file = tmp_path / "c.yaml"
    file.write_text(REFUSED["tensor_parallel"][0]())
    done = subprocess.run(
        [sys.executable, "-m", "yrnode", command, "--config", file, "--node", "n0"],
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (2 * 10**9,) * 2),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (2, "", 1)


def test_the_values_of_the_host_count_too() -> None:
    with pytest.raises(UsageError, match=f"B: {ONE_PROCESS}"):
        expand_variables({"B": "${A}" * 30}, {"A": TEXT})
    with pytest.raises(UsageError, match=ONE_PROCESS):
        expand_words(["${A}"] * 30, {"A": TEXT})


@pytest.mark.parametrize("name", ["aliases of a text", "pipeline", "all NPUs"])
def test_a_stored_revision_is_not_refused_but_a_new_one_is(name: str, tmp_path: Path) -> None:
    renderer = Renderer(str(tmp_path / "c.yaml"), "n0", tmp_path, os.environ)
    revision = Revision(1, REFUSED[name][0]())
    assert renderer.parse_revision(revision).groups
    with pytest.raises(UsageError, match="more than"):
        renderer.interpret_text(revision, [], "c.yaml")


def test_many_problems_end_with_the_first_hundred() -> None:
    text = format_file(f"restart_with: [{repeat('other{0}', 300)}]")
    with pytest.raises(UsageError) as caught:
        read(text)
    assert len(caught.value.lines) == limits.MAX_PROBLEMS


def test_a_name_is_suggested_among_many() -> None:
    with pytest.raises(UsageError, match=r"did you mean node499\?"):
        read(format_file(rest="etcd: {nodes: [node499x]}", nodes=500, prefix="node"))


def test_the_longest_file_fits_into_one_request_to_etcd() -> None:
    revision = Revision(1, ('a: "b", c: d\n' * limits.MAX_BYTES)[: limits.MAX_BYTES])
    value = codec.encode(revision)
    assert len(value) <= codec.MAX_REVISION_BYTES < ETCD_REQUEST_BYTES
    assert codec.decode_as(Revision, value) == revision


def format_pairs(nodes: int, rest: str = "") -> str:
    """Two groups on each node."""
    line = "  g{0}-{1}: {{model: /m, ranks: {{n{0}: 2}}, port: 7{1}00, devices: {{n{0}: [{1}, 1{1}]}}}}\n"
    groups = "".join(line.format(node, half) for node in range(nodes) for half in (1, 2))
    return format_file(nodes=nodes).partition("  g: ")[0] + groups + rest


def test_groups_on_different_nodes_share_hccl_ports_when_those_have_run_out() -> None:
    cluster = read(format_pairs(72)).cluster
    bases = [hccl.get_derived_base(cluster, name) for name in cluster.groups]
    assert bases == [*range(61000, 65481, 32), 61000, 61000, 61032]


def test_a_base_port_that_no_rank_gets_keeps_its_value() -> None:
    cluster = read(format_pairs(72, "env: {HCCL_HOST_SOCKET_PORT_RANGE: auto}")).cluster
    assert hccl.get_derived_base(cluster, "g71-2") == 61000 + 143 * 32
