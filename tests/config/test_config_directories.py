"""Find the cluster file, the node, the network interface and the programs."""

import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.waiting import scale
from yrnode.config import local_node
from yrnode.config.load import load_cluster, read_cluster_file
from yrnode.config.local_node import find_interface, identify_node, list_interfaces
from yrnode.config.paths import DEFAULT_RUN_DIR, find_file, find_run_dir, parse_run_dir
from yrnode.config.programs import resolve_program
from yrnode.config.yaml import parse_yaml
from yrnode.model.errors import UsageError

EXAMPLES = Path(__file__).resolve().parents[2] / "config"
HOST = {"lo": ("127.0.0.1",), "bond0": ("10.0.0.2", "10.9.0.2"), "eth1": ()}


def test_the_flag_overrides_the_environment() -> None:
    assert find_file("a.yaml", {"YRNODE_CONFIG": "b.yaml"}) == "a.yaml"
    assert find_file(None, {"YRNODE_CONFIG": "b.yaml"}) == "b.yaml"
    assert find_file(None, {}) == "/etc/yrnode/cluster.yaml"


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    for path, reason in ((tmp_path / "no.yaml", "No such file or directory"), (tmp_path, "Is a directory")):
        with pytest.raises(UsageError) as caught:
            load_cluster(path)
        assert caught.value.lines == (f"{path}: {reason}; specify the cluster file with --config or YRNODE_CONFIG",)


def test_the_line_of_any_key_is_known() -> None:
    found = read_cluster_file(EXAMPLES / "glm5-w4a8-a3-single.yaml")
    assert found.cluster.cluster == "glm5"
    line = parse_yaml(found.text.encode(), "cluster.yaml").line(("groups", "serve", "port"))
    assert (EXAMPLES / "glm5-w4a8-a3-single.yaml").read_text().splitlines()[line - 1].strip().startswith("port: 1025")


def test_relative_paths_begin_at_the_directory_of_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "c.yaml").write_text((EXAMPLES / "local-demo.yaml").read_text())
    monkeypatch.chdir(tmp_path)
    assert load_cluster("c.yaml").run_dir == tmp_path / "run"


@pytest.fixture
def this_host(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """A host with the interfaces of HOST, and no name of a node in its environment."""
    monkeypatch.delenv("YRNODE_NODE", raising=False)
    monkeypatch.setattr(local_node, "list_interfaces", lambda: HOST)
    return monkeypatch


def test_the_node_is_identified_by_name_or_address(this_host: pytest.MonkeyPatch) -> None:
    two = load_cluster(EXAMPLES / "glm5-w4a8-a2-dual.yaml")
    assert identify_node(two) == "n1"
    this_host.setenv("YRNODE_NODE", "n0")
    assert identify_node(two) == "n0"
    assert identify_node(two, "n1") == "n1"


def test_the_demo_file_finds_its_node_on_any_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("YRNODE_NODE", raising=False)
    assert identify_node(load_cluster(EXAMPLES / "local-demo.yaml")) == "n0"


@pytest.mark.parametrize(
    ("name", "environ", "host", "line"),
    [
        ("n2", {}, HOST, "--node n2: there is no such node; known: n0, n1"),
        (None, {"YRNODE_NODE": "x"}, HOST, "YRNODE_NODE x: there is no such node; known: n0, n1"),
        (
            None,
            {},
            {"lo": ("127.0.0.1",)},
            "this host has no address of a node; select one with --node or YRNODE_NODE: n0 (10.0.0.1), n1 (10.0.0.2)",
        ),
        (
            None,
            {},
            {"eth0": ("10.0.0.1", "10.0.0.2")},
            "this host has the addresses of several nodes; select one with --node or YRNODE_NODE: "
            "n0 (10.0.0.1), n1 (10.0.0.2)",
        ),
    ],
)
def test_an_unknown_node_lists_the_nodes(
    this_host: pytest.MonkeyPatch,
    name: str | None,
    environ: dict[str, str],
    host: dict[str, tuple[str, ...]],
    line: str,
) -> None:
    this_host.setattr(local_node, "list_interfaces", lambda: host)
    for variable, value in environ.items():
        this_host.setenv(variable, value)
    with pytest.raises(UsageError) as caught:
        identify_node(load_cluster(EXAMPLES / "glm5-w4a8-a2-dual.yaml"), name)
    assert caught.value.lines == (line,)


@pytest.mark.usefixtures("this_host")
def test_loopback_addresses_belong_to_this_host() -> None:
    demo = load_cluster(EXAMPLES / "local-demo.yaml")
    other = demo.nodes["n0"].model_copy(update={"address": "127.0.0.2"})
    both = demo.model_copy(update={"nodes": {**demo.nodes, "n1": other}})
    with pytest.raises(UsageError, match="addresses of several nodes"):
        identify_node(both)
    assert identify_node(both, "n1") == "n1"


def test_the_interface_of_an_address() -> None:
    assert find_interface("10.9.0.2", HOST) == "bond0"
    assert find_interface("127.0.0.7", HOST) == "lo"
    assert find_interface("10.0.0.9", HOST) is None
    assert "127.0.0.1" in list_interfaces()["lo"]


def test_the_label_of_an_address_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    def entry(address: str, family: int = socket.AF_INET) -> SimpleNamespace:
        return SimpleNamespace(family=family, address=address)

    seen = {"eth0:1": [entry("10.0.0.9")], "eth0": [entry("10.0.0.1"), entry("fe80::1", socket.AF_INET6)], "ib0": []}
    monkeypatch.setattr("psutil.net_if_addrs", lambda: seen)
    assert list_interfaces() == {"eth0": ("10.0.0.9", "10.0.0.1"), "ib0": ()}
    assert find_interface("10.0.0.9") == "eth0"


def test_programs_are_searched_beside_the_interpreter_first(tmp_path: Path) -> None:
    tool = tmp_path / "tool"
    tool.write_text("#!/bin/sh\n")
    tool.chmod(0o755)
    beside = Path(sys.executable).parent
    assert resolve_program(("python", "-m", "x"), str(tmp_path)) == (str(beside / "python"), "-m", "x")
    assert resolve_program(("tool", "a"), str(tmp_path)) == (str(tool), "a")
    assert resolve_program((str(tool),)) == (str(tool),)


def test_a_missing_program_is_reported(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"is neither in .* nor in PATH; install it, or set its path under bin:"):
        resolve_program(("no-such-tool",), str(tmp_path))
    (tmp_path / "data").write_text("x")
    for path in (tmp_path / "gone", tmp_path / "data", tmp_path):
        with pytest.raises(UsageError, match="is not an executable; correct its path under bin:"):
            resolve_program((str(path),))


def test_reading_the_cluster_file_imports_no_slow_package() -> None:
    code = (
        "import sys; from yrnode.config.load import load_cluster; from yrnode.config.local_node import identify_node;"
        "identify_node(load_cluster(sys.argv[1]), 'n0'); print(*sys.modules)"
    )
    argv = [sys.executable, "-c", code, str(EXAMPLES / "local-demo.yaml")]
    modules = set(subprocess.run(argv, capture_output=True, text=True, check=True, timeout=scale(60)).stdout.split())
    assert "pydantic" in modules
    assert modules.isdisjoint({"aiohttp", "rich", "prometheus_client"})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cluster: a\n", DEFAULT_RUN_DIR),
        ("cluster: a\nrun_dir: /x/run\n", Path("/x/run")),
        ("run_dir: ./run  # here\n", Path("/b/run")),
        # The file must be parsed.
        ("{cluster: a, run_dir: /x}\n", None),
        ("run_dir: /x\nnodes: {n0: {run_dir: /y}}\n", None),
        ("nodes:\n  n0:\n    run_dir: /y\n", None),
        ('run_dir: "/x y"\n', None),
        ("run_dir:\n  /x\n", None),
        ("run_dir: &a /x\n", None),
        ("# run_dir: /x\n", None),
    ],
)
def test_run_dir_is_found_in_the_text(text, expected):
    assert parse_run_dir(text, Path("/b")) == expected


def test_run_dir_is_found_without_parsing_the_file(tmp_path, monkeypatch):
    file = tmp_path / "c.yaml"
    assert find_run_dir(str(file), {}) is None, "the named file does not exist"
    assert find_run_dir(None, {"YRNODE_CONFIG": str(file)}) is None
    file.write_text("run_dir: ./r\n")
    assert find_run_dir(str(file), {}) == tmp_path / "r"
    file.write_bytes(b"run_dir: \xff\n")
    assert find_run_dir(str(file), {}) is None
    monkeypatch.setattr("yrnode.config.paths.DEFAULT_FILE", str(tmp_path / "none"))
    assert find_run_dir(None, {}) == DEFAULT_RUN_DIR
