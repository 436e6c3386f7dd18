"""The Dockerfile, the container unit and the Kubernetes examples are consistent with the code."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from tests.support.node_state import create_node_state
from tests.support.pages import ROOT
from tests.support.waiting import scale
from yrnode.api.routes import READ_ROUTES
from yrnode.cli import probe, run
from yrnode.cli.daemon import estimate_stop_time
from yrnode.cli.main import CommandParser, add_common_options
from yrnode.config.cluster import Cluster
from yrnode.config.layout import get_api_settings, get_node_directories
from yrnode.config.load import load_cluster, parse_cluster_file
from yrnode.config.local_node import identify_node
from yrnode.config.paths import DEFAULT_FILE
from yrnode.programs import specs as components
from yrnode.programs.specs import create_host
from yrnode.programs.vllm.preflight.rank_memory import BROADCAST, RESPONSE

PACKAGING = ROOT / "packaging"
DOCKERFILE = (PACKAGING / "container/Dockerfile").read_text("utf-8")
UNIT = PACKAGING / "container/yrnode-container.service"
EXAMPLES = sorted((PACKAGING / "kubernetes").glob("*.yaml"))
SHIPPED = sorted((ROOT / "config").glob("*.yaml"))


def words(instruction: str) -> list[str]:
    """The arguments of the last Dockerfile instruction with this name, in exec form."""
    found: list[str] = json.loads(re.findall(rf"^{instruction}\b.*?(\[.*\])$", DOCKERFILE, re.MULTILINE)[-1])
    return found


def unit(key: str) -> list[str]:
    text = UNIT.read_text("utf-8").replace("\\\n", " ")
    return re.findall(rf"^{key}=(.*)$", text, re.MULTILINE)


def create_line() -> list[str]:
    (line,) = (shlex.split(line)[2] for line in unit("ExecStartPre") if " create " in line)
    return shlex.split(line)


def stop_s(cluster: Cluster) -> float:
    """The longest time that a node of the cluster may need to stop."""
    longest = 0.0
    for node in cluster.nodes:
        specs = components.build_specs(create_host(cluster, node, {}, scripts=()))
        longest = max(longest, estimate_stop_time(create_node_state(specs, 0.0, node).create_snapshot(0.0)))
    return longest


# the image


def test_the_first_process_is_the_init_and_the_health_check_is_the_probe() -> None:
    program, verb, *rest = words("ENTRYPOINT")
    parser = CommandParser("yrnode run", "")
    run.add_arguments(parser)
    add_common_options(parser)
    assert (program, verb, parser.parse_args(rest).init) == ("/usr/bin/yrnode", "run", True)
    assert words("HEALTHCHECK") == ["/usr/bin/yrnode", "probe", "live"]
    assert words("CMD") == []
    assert f"ln -s /opt/yrnode/bin/yrnode {program}" in DOCKERFILE
    # The probe times out before Docker's health check does.
    (timeout,) = re.findall(r"--timeout=(\d+)s", DOCKERFILE)
    assert int(timeout) > 2 * probe._TIMEOUT_S


def test_the_copied_files_exist_and_suffice_to_build_the_wheel() -> None:
    named = [w for line in re.findall(r"^COPY (?!--from)(.*)$", DOCKERFILE, re.MULTILINE) for w in line.split()[:-1]]
    assert [w for w in named if not (ROOT / w).exists()] == []
    project = (ROOT / "pyproject.toml").read_text("utf-8")
    keys = (
        'readme = "(.*)"',
        r'license-files = \["(.*)"\]',
        r'targets.wheel\]\npackages = \["(.*)"\]',
        '"(.*)" = "yrnode/',
    )
    needs = [re.findall(key, project) for key in keys]
    assert all(needs)
    assert {name.split("/")[0] for names in needs for name in names} <= set(named)


# the host's unit


def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    where = tmp_path / UNIT.name
    where.write_text(UNIT.read_text("utf-8"))
    try:
        done = subprocess.run(
            ["systemd-analyze", "verify", "--man=no", where],
            capture_output=True,
            text=True,
            timeout=scale(60),
            check=False,
        )
    except FileNotFoundError:
        pytest.skip("no systemd-analyze here")
    ours = [line for line in done.stderr.splitlines() if UNIT.name in line]
    assert ours == []


def test_the_container_has_the_mounts_of_the_guides_and_persistent_state() -> None:
    line = create_line()
    values = [w.partition("=")[2] for w in line if w.startswith(("--volume=", "--device="))]
    targets = {v.split(":")[1] if ":" in v else v for v in values}
    assert {"/dev/davinci_manager", "/dev/devmm_svm", "/dev/hisi_hdc"} <= targets
    assert {"/usr/local/dcmi", "/usr/local/Ascend/driver", "/usr/local/bin/npu-smi"} <= targets
    assert {"/etc/ascend_install.info", "/etc/hccn.conf"} <= targets
    own = get_node_directories(load_cluster(ROOT / "config/glm5-w4a8-a3-single.yaml"), "n0")
    assert {str(own.state_dir), str(own.log_dir), str(Path(DEFAULT_FILE).parent)} <= targets
    assert str(own.run_dir) not in targets
    assert line[-1] == "${IMAGE}", "arguments after the image would be passed to yrnode run"


@pytest.mark.parametrize("file", SHIPPED, ids=lambda f: f.stem)
def test_every_stop_timeout_is_longer_than_the_ordered_stop(file: Path) -> None:
    needed = stop_s(load_cluster(file))
    (own,) = (int(w.partition("=")[2]) for w in create_line() if w.startswith("--stop-timeout="))
    (stop,) = (int(re.findall(r"-t (\d+)", line)[0]) for line in unit("ExecStop"))
    (whole,) = (int(v.removesuffix("s")) for v in unit("TimeoutStopSec"))
    assert needed < own == stop < whole


def test_a_reload_restarts_only_the_daemon() -> None:
    assert all("kill --signal=USR1 yrnode" in line for line in unit("ExecReload"))
    assert unit("ExecReload")
    assert unit("KillMode") == ["process"]


# Kubernetes


def documents(file: Path) -> list[dict[str, Any]]:
    return list(YAML(typ="safe", pure=True).load_all(file))


def config_map(file: Path) -> dict[str, Any]:
    (found,) = (d for d in documents(file) if d["kind"] == "ConfigMap")
    return found


def read_cluster(file: Path) -> Cluster:
    return parse_cluster_file(
        config_map(file)["data"]["cluster.yaml"].encode(), "cluster.yaml", Path("/etc/yrnode")
    ).cluster


def pod(file: Path) -> dict[str, Any]:
    (found,) = (d for d in documents(file) if d["kind"] != "ConfigMap")
    spec = found["spec"]
    template = spec.get("template") or spec["leaderWorkerTemplate"]["workerTemplate"]
    return template["spec"]


def container(file: Path) -> dict[str, Any]:
    (found,) = pod(file)["containers"]
    return found


each = pytest.mark.parametrize("file", EXAMPLES, ids=lambda f: f.stem)


def test_there_are_examples() -> None:
    kinds = {d["kind"] for file in EXAMPLES for d in documents(file)}
    assert kinds == {"ConfigMap", "DaemonSet", "LeaderWorkerSet"}


@each
def test_the_pod_gets_a_node_name_that_is_in_the_cluster_file(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = read_cluster(file)
    (variable,) = container(file)["env"]
    assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "spec.nodeName"
    for node in cluster.nodes:
        monkeypatch.setenv(variable["name"], node)
        assert identify_node(cluster) == node


@each
def test_the_cluster_file_is_mounted_at_the_default_path_and_can_be_updated(file: Path) -> None:
    mounts = {m["name"]: m for m in container(file)["volumeMounts"]}
    volumes = {v["name"]: v for v in pod(file)["volumes"]}
    assert mounts.keys() == volumes.keys()
    assert mounts["cluster"]["mountPath"] == str(Path(DEFAULT_FILE).parent)
    assert Path(DEFAULT_FILE).name in config_map(file)["data"]
    assert "subPath" not in mounts["cluster"]
    assert volumes["cluster"]["configMap"]["name"] == config_map(file)["metadata"]["name"]


@each
def test_only_persistent_state_is_stored_on_the_host(file: Path) -> None:
    cluster = read_cluster(file)
    volumes = {v["name"]: v for v in pod(file)["volumes"]}
    hosts = {m["mountPath"]: volumes[m["name"]].get("hostPath") for m in container(file)["volumeMounts"]}
    for node in cluster.nodes:
        own = get_node_directories(cluster, node)
        assert hosts[str(own.state_dir)]
        assert hosts[str(own.log_dir)]
        assert str(own.run_dir) not in hosts
    for group in cluster.groups.values():
        assert hosts[str(Path(group.model).parent)]


@each
def test_the_probes_use_existing_endpoints_and_cannot_restart_an_engine(file: Path) -> None:
    cluster, found = read_cluster(file), container(file)
    for name, path in (("startupProbe", "/livez"), ("readinessProbe", "/readyz")):
        asked = found[name]["httpGet"]
        assert asked["path"] == path
        assert f"GET {path}" in READ_ROUTES
        for node in cluster.nodes:
            own = get_api_settings(cluster, node)
            assert (asked["host"], asked["port"]) == (own.host, own.port)
    assert pod(file)["hostNetwork"] is True, "the kubelet probes the host's loopback address"
    assert "livenessProbe" not in found
    # The init process kills a daemon that hangs at its start before the startup probe times out.
    from yrnode.node.container.init_process import ABORT_TIMEOUT_S, START_TIMEOUT_S

    start = found["startupProbe"]
    assert start["periodSeconds"] * start["failureThreshold"] > START_TIMEOUT_S + ABORT_TIMEOUT_S


@each
def test_the_grace_period_and_the_resources_are_sufficient(file: Path) -> None:
    cluster = read_cluster(file)
    assert stop_s(cluster) < pod(file)["terminationGracePeriodSeconds"]
    (shm,) = (v["emptyDir"]["sizeLimit"] for v in pod(file)["volumes"] if v["name"] == "shm")
    npus = container(file)["resources"]["limits"]["huawei.com/Ascend910"]
    for node in cluster.nodes:
        widths = [g.tensor_parallel for g in cluster.groups.values() for _ in range(g.ranks.get(node, 0))]
        assert sum(widths) == npus
        assert sum(BROADCAST + RESPONSE * width for width in widths) < int(shm.removesuffix("Gi")) * 1024**3
    assert "memory" not in container(file)["resources"]["limits"]


@each
def test_kubernetes_never_restarts_a_whole_group_automatically(file: Path) -> None:
    (found,) = (d for d in documents(file) if d["kind"] != "ConfigMap")
    if found["kind"] == "DaemonSet":
        assert found["spec"]["updateStrategy"] == {"type": "OnDelete"}
        return
    spec = found["spec"]["leaderWorkerTemplate"]
    assert (spec["restartPolicy"], found["spec"]["startupPolicy"]) == ("None", "LeaderCreated")
    cluster = read_cluster(file)
    terms = pod(file)["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    names = [t["matchFields"][0]["values"] for t in terms["nodeSelectorTerms"]]
    assert names == [[node] for node in cluster.nodes]
    assert spec["size"] == len(cluster.nodes)
