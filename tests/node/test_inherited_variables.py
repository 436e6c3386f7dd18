"""Variables in the environment of yrnode do not reach its components. Tested with the real programs."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from tests.support.cluster_file import node_file
from tests.support.commands import call_yrnode
from tests.support.node import BIN, RunningNode, yrnode
from tests.support.revisions import change_file
from tests.support.waiting import scale
from yrnode.process import process_table
from yrnode.programs.base.spec.inherited_variables import REPORTED_PREFIXES

LINK = "tcp://10.0.0.2:8000"
UNWANTED = {
    "ETCD_NAME": "x",
    "ETCD_DATA_DIR": "/tmp/yrt-never",
    "ETCD_LISTEN_CLIENT_URLS": "http://127.0.0.1:1",
    "ETCDCTL_ENDPOINTS": "http://127.0.0.1:1",
    # Kubernetes sets them in every container, for services with these names.
    "ETCD_PORT": "tcp://10.0.0.1:2379",
    "ETCD_SERVICE_HOST": "10.0.0.1",
    "VLLM_PORT": LINK,
    "VLLM_SERVICE_PORT": "8000",
}
SCRIPT = "export ETCD_CLIENT_PORT=35440 ETCD_IP=10.0.0.7 VLLM_PORT=27000\n"


def environ(pid: int) -> dict[str, str]:
    raw = Path(f"/proc/{pid}/environ").read_bytes().decode("utf-8", "replace")
    return dict(entry.partition("=")[::2] for entry in raw.split("\0") if "=" in entry)


def check(node: RunningNode, env: dict[str, str]) -> subprocess.CompletedProcess[str]:
    argv = [str(BIN / "yrnode"), "check", "--config", str(node.config)]
    own = {name: value for name, value in os.environ.items() if not name.startswith(REPORTED_PREFIXES)}
    return subprocess.run(argv, env={**own, **env}, capture_output=True, text=True, timeout=scale(30), check=False)


@pytest.mark.long
def test_components_inherit_no_variables_and_ranks_get_those_of_env_from() -> None:
    with yrnode(node_file(cache=True, env_from=["./set.sh"]), start=False) as node:
        (node.dir / "set.sh").write_text(SCRIPT)
        done = check(node, UNWANTED)
        assert done.returncode == 0
        # VLLM_PORT is not reported: the script sets it.
        names = ", ".join(sorted(UNWANTED.keys() - {"VLLM_PORT"}))
        assert f"variables of yrnode's own environment are dropped: {names}; " in done.stdout
        assert "env_from sets ETCD_CLIENT_PORT, ETCD_IP: " in done.stdout
        assert LINK not in done.stdout, "values may be secrets"

        node.start(UNWANTED)
        node.wait_ready()
        pids = node.pids()
        scripted = {"ETCD_CLIENT_PORT": "35440", "ETCD_IP": "10.0.0.7", "VLLM_PORT": "27000"}
        for name, pid in pids.items():
            own = [p.pid for p in process_table.list_processes() if p.session_id == pid and p.state not in "ZX"]
            assert pid in own
            for one in own:
                env = environ(one)
                found = {k: v for k, v in env.items() if k in UNWANTED or k in scripted}
                assert found == (scripted if name.startswith("rank/") else {}), (name, one)
        assert not Path(UNWANTED["ETCD_DATA_DIR"]).exists()
        assert (node.dir / "state/etcd/member").is_dir()
        assert [e for e in node.events() if e["type"] in ("stopping", "failed", "action-failed")] == []


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1), start=False) as node:
        yield node


@pytest.mark.parametrize("key", ["env", "nodes.n0.env", "groups.serve.env", "groups.serve.nodes.n0.env"])
@pytest.mark.parametrize(("name", "value"), [("ETCD_NAME", "x"), ("ETCDCTL_API", 3), ("VLLM_PORT", LINK)])
def test_an_invalid_variable_in_the_cluster_file_is_rejected_with_its_line(
    node: RunningNode, key: str, name: str, value: object
) -> None:
    # In block style, the variable is not on the line of its mapping.
    text = yaml.safe_dump(dict(node_file(ranks=1).changed({key: {name: value}})))
    node.config.write_text(text)
    number = next(n for n, line in enumerate(text.splitlines(), 1) if name in line)
    for verb in ("check", "run"):
        done = call_yrnode(verb, "--config", node.config)
        assert done.returncode == 2, done
        (line,) = done.stderr.strip().splitlines()
        assert line.startswith(f"{node.config}:{number}: {key}.{name}: "), line
    assert node.left() == []
    assert [p.name for p in node.dir.iterdir()] == [node.config.name]


def test_an_invalid_variable_of_a_script_is_rejected_with_its_line(node: RunningNode) -> None:
    script = node.dir / "set.sh"
    script.write_text(f"# of the platform\nexport VLLM_PORT={LINK}\n")
    change_file(node, {"env_from": ["./set.sh"]})
    for verb in ("check", "run"):
        done = node.cli(verb)
        assert done.returncode == 2, done
        (line,) = done.stderr.strip().splitlines()
        assert line.startswith(f'env_from: {script}:2: VLLM_PORT is "{LINK}"')
    assert node.left() == []
