"""The guides' scripts, reduced and imported, serve with the real programs."""

import json
import re
import subprocess

import pytest
from ruamel.yaml import YAML

from tests.ascend.installed_cluster import FIRST, SECOND, InstalledNode, adapt_to_lab, install_checkout, start
from tests.support.ascend import ROOT
from tests.support.ascend_cluster import running
from tests.support.etcd import ETCD
from tests.support.false_alarms import assert_no_problem

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.one_release,
    pytest.mark.releases("0.23.0.post1", "0.26.0rc1"),
    pytest.mark.timeout(2400),
]
SCRIPTS = ROOT / "tests/importer/scripts"
NO_DEVICE = "No NPU or GPU backend is available"
"""Without an NPU, the store can copy no block, and yrnode rightly reports that."""

# Each pattern with its replacement.
SMALL_MACHINES = {
    r'nic_name="\w+"': 'nic_name="eth0"',
    r"SHM_SIZE=\d+": "SHM_SIZE=256",
    r" \\\n +--(remote_h2d_device_ids|enable_huge_tlb) \S+": "",
    r"(--tp-size|--tensor-parallel-size|tp_size\\?\":) \d+": r"\1 1",
}
ONE_PREFILL_AND_ONE_DECODE_NODE = {
    r".*--dp-rank-start [1-9].*": "",
    r'(--dp-size|dp_size\\?":) 4': r"\1 1",
    r'(--dp-size|dp_size\\?":) 8': r"\1 2",
    r"(?s)--prefiller-hosts.*": (
        f"--prefiller-hosts {FIRST} --prefiller-ports 6600 "
        f"--decoder-hosts {SECOND} {SECOND} --decoder-ports 6600 6601\n"
    ),
    r"10\.0\.0\.1": FIRST,
    r"10\.0\.0\.5": SECOND,
    # vllm-ascend rejects this option with one NPU.
    r"export VLLM_ASCEND_ENABLE_FLASHCOMM1=1": "",
}


def import_guide(lab, paths, replacements, directory, rank_env):
    """Reduce and import the scripts. Return the cluster file, with directories of its own for each node."""
    replacements = replacements | {
        r"/home/models/[\w-]+": str(lab.get_model()),
        "/tmp/etcd-data": f"{directory}/etcd",
    }
    copies = [directory / path.relative_to(SCRIPTS) for path in paths]
    for path, copy in zip(paths, copies, strict=True):
        text = path.read_text()
        for pattern, replacement in replacements.items():
            text = re.sub(pattern, replacement, text)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(text)
    done = subprocess.run([InstalledNode.program, "import", *copies], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return adapt_to_lab(YAML(typ="safe").load(done.stdout), directory, rank_env)


@pytest.fixture
def programs(lab, tmp_path, monkeypatch):
    """Put etcd and the lab, which has vllm and dscli, into PATH."""
    install_checkout()
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "etcd").symlink_to(ETCD)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{lab.dir}/bin:/usr/sbin:/usr/bin:/sbin:/bin")
    return lab


def test_prefill_and_decode_serve_through_the_sample_proxy(programs, tmp_path):
    (tmp_path / "faults").mkdir()
    (tmp_path / "faults" / "prompt").write_text("raise")
    paths = sorted((SCRIPTS / "pd").rglob("*.sh"))
    replacements = SMALL_MACHINES | ONE_PREFILL_AND_ONE_DECODE_NODE
    env = programs.quick_env | {"ASCEND_LAB_FAULTS": tmp_path / "faults"}
    file = import_guide(programs, paths, replacements, tmp_path, env)
    with running(json.dumps(file), ["p0", "d0"], start=False, kind=InstalledNode) as cluster:
        (cluster.dir / programs.proxy.name).symlink_to(programs.proxy)
        start(cluster)
        assert cluster["d0"].chat(f"http://{FIRST}:8000", "glm5") == "aaaa"
        assert_no_problem([node.status for node in cluster.nodes.values()], except_for=NO_DEVICE)


def test_two_nodes_serve_in_headless_mode(programs, tmp_path):
    # This guide starts etcd and the workers with the same scripts as the other.
    paths = [*sorted((SCRIPTS / "a2").glob("*.sh")), *sorted((SCRIPTS / "pd").glob("run_*.sh"))]
    replacements = SMALL_MACHINES | {r"10\.0\.0\.1": FIRST, r"10\.0\.0\.2": SECOND}
    file = import_guide(programs, paths, replacements, tmp_path, {"VLLM_CACHE_ROOT": programs.dir / "cache"})
    with running(json.dumps(file), ["n0", "n1"], start=False, kind=InstalledNode) as cluster:
        start(cluster)
        assert cluster["n1"].chat(f"http://{FIRST}:1025", "glm-5") == "aaaa"
        assert_no_problem([node.status for node in cluster.nodes.values()], except_for=NO_DEVICE)
