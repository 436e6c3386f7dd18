"""Problems that would make the start fail are found before, with advice, and the checks change nothing."""

from __future__ import annotations

import json
import os
import shutil
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.process.process_lab import HOLD_PORT, PATH, marks_of
from tests.support.etcd import ETCD_35, free_port, start_etcd
from tests.support.waiting import scale
from yrnode.config.load import load_cluster
from yrnode.process.cleanup import inventory, orphans
from yrnode.programs import specs as node
from yrnode.programs.base.preflight import directories
from yrnode.programs.base.preflight.finding import PreflightContext, Stage
from yrnode.programs.base.preflight.parallel import run_concurrently
from yrnode.programs.base.spec.host import Host
from yrnode.programs.host_checks import evaluate_start, list_checks, run_start_checks
from yrnode.programs.vllm.preflight import ascend_versions, npus

CALLER = {"PATH": "/usr/bin:/bin", "HOME": "/root"}
AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

PURPOSES = {
    "client": "etcd.client_port",
    "peer": "etcd.peer_port",
    "worker": "datasystem.port",
    "rank": "groups.serve.port",
}


class Place:
    """A cluster file in a directory of its own, and the blockers of a start with it."""

    def __init__(self, where: Path) -> None:
        self.dir = where
        self.ports = {name: free_port() for name in PURPOSES}
        self.text = f"""
cluster: c
nodes: {{n0: {{address: 127.0.0.1}}}}
etcd: {{client_port: {self.ports["client"]}, peer_port: {self.ports["peer"]}}}
datasystem: {{port: {self.ports["worker"]}}}
groups: {{serve: {{ranks: {{n0: 1}}, model: MODEL, port: {self.ports["rank"]}}}}}
bin: {{vllm: [python, -m, x]}}
state_dir: ./state
run_dir: ./run
log_dir: ./log
"""

    def edit(self, old: str, new: str) -> None:
        assert old in self.text
        self.text = self.text.replace(old, new)

    def host(self) -> Host:
        path = self.dir / "cluster.yaml"
        path.write_text(self.text)
        return node.create_host(load_cluster(path), "n0", CALLER)

    def context(self) -> PreflightContext:
        host = self.host()
        return PreflightContext(host, node.build_specs(host), directories.is_node_running(host))

    def list_blockers(self) -> list[str]:
        context = self.context()
        before = self.tree()
        found = [finding.line for finding in run_start_checks(context) if finding.blocks_start]
        assert self.tree() == before, "the checks must change nothing"
        assert all("\n" not in line for line in found)
        return found

    def tree(self) -> list[tuple[str, int, int, float]]:
        found = []
        for path in sorted(self.dir.rglob("*")):
            info = path.lstat()
            found.append((str(path), info.st_mode, info.st_size, info.st_mtime))
        return found


@pytest.fixture
def place() -> Iterator[Place]:
    # Short enough for sockets.
    with tempfile.TemporaryDirectory(prefix="yrnode-") as where:
        yield Place(Path(where))


def test_a_new_node_and_an_existing_one_can_start(place: Place) -> None:
    assert place.list_blockers() == []
    for name in ("state/etcd/member", "run", "log"):
        (place.dir / name).mkdir(parents=True)
    (place.dir / "state/etcd/yrnode.json").write_text('{"cluster": "c", "node": "n0"}')
    assert place.list_blockers() == []


def test_a_running_node_is_always_adopted(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place.edit("model: MODEL", "model: m, env: {GLOO_SOCKET_IFNAME: nowhere0}")
    host = place.host()
    refused, _ = evaluate_start(host, node.build_specs(host))
    assert [line for line in refused if "nowhere0" in line] == refused != []
    monkeypatch.setattr(orphans, "find_own_processes", lambda *_: [os.getpid()])
    taken, said = evaluate_start(host, node.build_specs(host))
    assert taken == []
    assert set(refused) <= set(said)
    # A process that has overwritten its environment is found by its record.
    monkeypatch.setattr(orphans, "find_own_processes", lambda *_: [])
    assert evaluate_start(host, node.build_specs(host))[0] == refused
    monkeypatch.setattr(inventory, "list_recorded_processes", lambda _: [os.getpid()])
    assert evaluate_start(host, node.build_specs(host))[0] == []
    assert directories.is_node_running(host)


def test_uncertain_problems_do_not_block_the_start(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place.edit("model: MODEL", "model: m, kv_connector: {ascend_store: {}}, env: {PYTHONHASHSEED: random}")
    old = {ascend_versions.CANN: "8.3.RC1", ascend_versions.DRIVER: "24.1.0"}
    monkeypatch.setattr(ascend_versions, "read_ascend_versions", lambda *_: old)
    monkeypatch.setattr(npus, "has_npus", lambda _: True)
    host = place.host()
    specs = node.build_specs(host)
    refused, said = evaluate_start(host, specs)
    assert refused == []
    for words in ("CANN: 8.3.RC1", "driver: 24.1.0", "PYTHONHASHSEED is not fixed"):
        assert any(words in line for line in said), said
    # `yrnode check` fails only for what it has observed.
    found = {
        f.name: f.severity.value
        for f in run_concurrently(list_checks(Stage.QUICK), PreflightContext(host, specs), 5.0)
    }
    assert [found[name] for name in ("CANN", "driver", "hash seed")] == ["warning", "warning", "blocker"]


def test_a_missing_program_does_not_block_a_running_node(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    place.edit("bin: {vllm: [python, -m, x]}", "bin: {vllm: no-vllm}")
    host = place.host()
    refused, _ = evaluate_start(host, node.build_specs(host))
    assert any("no-vllm" in line for line in refused)
    monkeypatch.setattr(directories, "is_node_running", lambda _: True)
    refused, said = evaluate_start(host, node.build_specs(host))
    assert refused == []
    assert any("no-vllm" in line for line in said)


# ports


@pytest.mark.parametrize("name", PURPOSES)
def test_a_port_in_use_delays_the_start_of_its_component(place: Place, name: str) -> None:
    with socket.create_server(("127.0.0.1", place.ports[name])):
        host = place.host()
        refused, (line, *_) = evaluate_start(host, node.build_specs(host))
    assert refused == [], "the component waits for it"
    where = f"port 127.0.0.1:{place.ports[name]} ({PURPOSES[name]})"
    assert line.startswith(f"{where} is in use by pid {os.getpid()} (")
    assert f"; stop that process, or change {PURPOSES[name]}; " in line


@pytest.mark.parametrize(
    ("mark", "ours"), [("c/n0/etcd/1234", True), ("c/n1/etcd/1234", False), ("other/n0/etcd/1", False), ("", False)]
)
def test_a_port_of_an_own_leftover_is_free_for_the_start(spawn, place: Place, mark: str, ours: bool) -> None:
    env = {**PATH, **marks_of(place.dir / "state", mark)}
    argv = [sys.executable, "-S", "-c", HOLD_PORT, str(place.ports["client"])]
    child = spawn(argv, env=env, stdout=subprocess.PIPE)
    assert child.stdout is not None
    child.stdout.readline()
    host = place.host()
    assert any("is in use by" in line for line in evaluate_start(host, node.build_specs(host))[1]) is not ours


def test_a_missing_address_is_one_finding(place: Place) -> None:
    place.edit("address: 127.0.0.1", "address: 192.0.2.7")
    (line,) = place.list_blockers()
    assert "nodes.n0.address" in line
    assert "192.0.2.7" in line


# programs


def test_missing_programs(place: Place) -> None:
    place.edit("bin: {vllm: [python, -m, x]}", "bin: {vllm: no-vllm, dscli: ./no/dscli, etcd: /no/etcd}")
    etcd, dscli, vllm = place.list_blockers()
    for line, key, program in (
        (dscli, "dscli", f"{place.dir}/no/dscli"),
        (etcd, "etcd", "/no/etcd"),
        (vllm, "vllm", "no-vllm"),
    ):
        assert line.startswith(f"bin.{key}: ")
        assert program in line
    assert "PATH" in vllm


def test_only_the_programs_of_this_node_are_needed(place: Place) -> None:
    place.edit("etcd: {", "etcd: {external: [http://10.0.0.9:2379], ")
    place.edit("bin: {vllm: [python, -m, x]}", "bin: {vllm: [python, -m, x], etcd: /no/etcd}")
    assert place.list_blockers() == []


def test_a_program_without_execute_permission(place: Place) -> None:
    path = place.dir / "dscli"
    path.write_text("#!/bin/sh\n")
    path.chmod(stat.S_IRUSR)
    place.edit("bin: {", "bin: {dscli: ./dscli, ")
    (line,) = place.list_blockers()
    assert line.startswith("bin.dscli: ")
    assert str(path) in line


def test_a_program_in_the_path_that_env_from_sets(place: Place) -> None:
    vllm = place.dir / "conda/bin/my-vllm"
    vllm.parent.mkdir(parents=True)
    vllm.write_text("#!/bin/sh\n")
    vllm.chmod(0o700)
    place.edit("vllm: [python, -m, x]", "vllm: my-vllm")
    assert len(place.list_blockers()) == 1
    (place.dir / "set.sh").write_text(f"export PATH={vllm.parent}:$PATH\n")
    place.text += "env_from: [./set.sh]\n"
    assert place.list_blockers() == []


# the model


def test_a_missing_model(place: Place) -> None:
    place.edit("MODEL", "/no/model")
    (line,) = place.list_blockers()
    assert line.startswith("groups.serve.model: /no/model: does not exist")
    # The name of a model is not a path.
    place.edit("/no/model", "org/model")
    assert place.list_blockers() == []


PRINT_BLOCKERS = """
import json, sys
from pathlib import Path
from yrnode.programs import specs
from yrnode.config.load import load_cluster
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import run_start_checks
host = specs.create_host(load_cluster(Path(sys.argv[1])), "n0", json.loads(sys.argv[2]))
found = run_start_checks(PreflightContext(host, specs.build_specs(host)))
print(json.dumps([finding.line for finding in found if finding.blocks_start]))
"""


def list_blockers_without_privileges(place: Place) -> list[str]:
    """The blockers for a root user without the capabilities to ignore permissions."""
    setpriv = shutil.which("setpriv")
    if setpriv is None:
        pytest.skip("no setpriv")
    place.host()
    argv = [setpriv, "--bounding-set=-dac_override,-dac_read_search", sys.executable, "-c", PRINT_BLOCKERS]
    argv += [str(place.dir / "cluster.yaml"), json.dumps(CALLER)]
    done = subprocess.run(argv, capture_output=True, timeout=scale(60), check=False)
    assert done.returncode == 0, done.stderr.decode()
    found: list[str] = json.loads(done.stdout)
    return found


def create_foreign_directory(path: Path) -> Path:
    """A directory of another user that no other one can enter."""
    path.mkdir(parents=True)
    path.chmod(0o700)
    os.chown(path, 65534, 65534)
    return path


@AS_ROOT
def test_a_model_that_cannot_be_read(place: Place) -> None:
    model = create_foreign_directory(place.dir / "closed/model")
    place.edit("MODEL", str(model))
    (line,) = list_blockers_without_privileges(place)
    assert line.startswith(f"groups.serve.model: {model}: cannot be read")
    # The directory above it is closed too.
    create_foreign_directory(place.dir / "shut")
    place.edit(str(model), str(place.dir / "shut/model"))
    (line,) = list_blockers_without_privileges(place)
    assert line.startswith(f"groups.serve.model: {place.dir}/shut/model: Permission denied")


# places


@pytest.mark.parametrize("key", ["state_dir", "run_dir", "log_dir"])
def test_a_file_in_place_of_a_directory(place: Place, key: str) -> None:
    name = key.removesuffix("_dir")
    (place.dir / name).write_text("")
    line = place.list_blockers()[0]
    assert line.startswith(f"{key} {place.dir}/{name}: {place.dir}/{name} is a file")
    place.edit(f"./{name}", f"./{name}/deeper/still")
    assert place.list_blockers()[0].startswith(f"{key} {place.dir}/{name}/deeper/still: {place.dir}/{name} is a file")


@AS_ROOT
@pytest.mark.parametrize("key", ["state_dir", "run_dir", "log_dir"])
def test_a_directory_of_another_user(place: Place, key: str) -> None:
    path = create_foreign_directory(place.dir / key.removesuffix("_dir"))
    line = list_blockers_without_privileges(place)[0]
    assert line.startswith(f"{key} {path}: no permission to write in {path}")


@AS_ROOT
def test_a_data_directory_of_another_user(place: Place) -> None:
    create_foreign_directory(place.dir / "data")
    place.edit("etcd: {", "etcd: {data_dir: ./data/etcd, ")
    (line,) = list_blockers_without_privileges(place)
    assert line.startswith(f"etcd.data_dir {place.dir}/data/etcd: ")


@pytest.fixture
def mounted(place: Place) -> Iterator[Callable[[str], Path]]:
    made: list[Path] = []

    def mount(options: str) -> Path:
        where = place.dir / "log"
        where.mkdir()
        done = subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(where)], check=False)
        if done.returncode != 0:
            pytest.skip("cannot mount a small tmpfs here")
        made.append(where)
        return where

    yield mount
    for where in made:
        subprocess.run(["umount", str(where)], check=True)


@AS_ROOT
@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("size=8m", "disk full: 8 MB free"),
        ("size=100m,nr_inodes=100", "out of inodes: 99 inodes free"),
        ("size=100m,ro", "{} is on a read-only file system"),
    ],
)
def test_a_full_or_read_only_disk(place: Place, mounted: Callable[[str], Path], options: str, problem: str) -> None:
    where = mounted(options)
    (line,) = place.list_blockers()
    assert line.startswith(f"log_dir {where}: {problem.format(where)}")


def test_paths_that_are_too_long_for_sockets(place: Place) -> None:
    # Short enough for the control socket, but not for those of the worker and of an engine.
    free = 107 - len("/yrnode.sock") - len(str(place.dir)) - 1
    place.edit("./run", f"./{'r' * free}")
    worker, rank = place.list_blockers()
    assert "102 bytes, 80" in worker
    assert "rank/serve/0 would have 145 bytes, 107" in rank


# etcd's data


@pytest.mark.parametrize(
    ("owner", "problem"),
    [
        ('{"cluster": "other", "node": "n0"}', "belongs to other/n0, not to c/n0"),
        ('{"cluster": "c", "node": "n7"}', "belongs to c/n7, not to c/n0"),
        (None, "was not made by yrnode"),
        ("torn", "yrnode.json is unreadable"),
    ],
)
def test_a_data_directory_of_another_cluster(place: Place, owner: str | None, problem: str) -> None:
    data = place.dir / "state/etcd"
    (data / "member").mkdir(parents=True)
    if owner is not None:
        (data / "yrnode.json").write_text(owner)
    (line,) = place.list_blockers()
    assert line.startswith(f"etcd.data_dir: etcd data in {data}")
    assert problem in line


def test_a_data_directory_that_another_etcd_uses(place: Place) -> None:
    with start_etcd(place.dir / "theirs"):
        data = place.dir / "theirs/data"
        (data / "yrnode.json").write_text('{"cluster": "c", "node": "n0"}')
        place.edit("etcd: {", "etcd: {data_dir: ./theirs/data, ")
        (line,) = [finding.line for finding in run_start_checks(place.context()) if finding.blocks_start]
        assert line.startswith("etcd.data_dir: ")
        assert str(data) in line


def test_a_data_directory_of_an_own_leftover_does_not_block_the_start(place: Place) -> None:
    data = place.dir / "state/etcd"
    data.mkdir(parents=True, mode=0o700)
    (data / "yrnode.json").write_text('{"cluster": "c", "node": "n0"}')
    env = {**PATH, **marks_of(place.dir / "state", "c/n0/etcd/1")}
    url, peer = f"http://127.0.0.1:{place.ports['client']}", f"http://127.0.0.1:{place.ports['peer']}"
    words = [f"--data-dir={data}", f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--name=n0"]
    words += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=n0={peer}"]
    with subprocess.Popen([str(ETCD_35), *words, "--logger=zap"], env=env, stderr=subprocess.PIPE) as child:
        try:
            assert child.stderr is not None
            for line in child.stderr:
                if b"ready to serve client requests" in line:
                    break
            assert not any(finding.blocks_start for finding in run_start_checks(place.context()))
        finally:
            child.kill()
