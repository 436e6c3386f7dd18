"""Run a user's cluster file in the lab. yrnode has an environment of its own, as the quick start installs it."""

import functools
import os
import signal
import subprocess
import time

from tests.support import netns
from tests.support.ascend import RANK_ENV, ROOT
from tests.support.ascend_cluster import READY_S, LabNode
from tests.support.cluster_file import NO_KEY
from tests.support.several_routers import find_programs
from tests.support.waiting import scale
from yrnode.programs.etcd.certificate_authority import issue_certificates

INSTALLATION = ROOT / ".venv" / "quickstart"
FIRST, SECOND = netns.address(0), netns.address(1)


class InstalledNode(LabNode):
    program = INSTALLATION / "bin" / "yrnode"


@functools.cache
def install_checkout():
    assert (INSTALLATION / ".installed").exists(), f"run: make {INSTALLATION.relative_to(ROOT)}/.installed"
    python = INSTALLATION / "bin" / "python"
    install = [python, "-m", "pip", "install", "-q", "--no-deps", "--no-index", "--no-build-isolation", ROOT]
    subprocess.run(install, check=True, timeout=scale(300))
    assert subprocess.run([python, "-c", "import httpx"], capture_output=True, check=False).returncode == 1


def adapt_to_lab(cluster, directory, rank_env):
    """Give the values of a cluster file certificates and nft, and directories of its own to each node."""
    # It takes the place of CANN's scripts.
    script = directory / "set_env.sh"
    script.write_text("".join(f"export {name}={value}\n" for name, value in (RANK_ENV | rank_env).items()))
    cluster["env_from"] = [str(script)]
    issue_certificates(directory / "ca", {"all": [node["address"] for node in cluster["nodes"].values()]})
    cluster["etcd"]["tls"] = str(directory / "ca/all")
    cluster.setdefault("bin", {})["nft"] = find_programs()["nft"]
    for name, node in cluster["nodes"].items():
        node |= {f"{kind}_dir": f"./{name}/{kind}" for kind in ("state", "run", "log")}
    return cluster | NO_KEY


def start(cluster):
    began = time.monotonic()
    cluster.start()
    cluster.wait_ready(READY_S)
    print(f"\nready after {time.monotonic() - began:.0f} s")


def kill_and_wait(cluster, node, rank, is_answering):
    """Kill the rank. Its group must restart once, and answer again."""
    group = rank.split("/")[1]
    generation = cluster[node].status()["groups"][group]["generation"]
    began = time.monotonic()
    os.kill(cluster[node].pids()[rank], signal.SIGKILL)
    cluster.wait("restart", lambda: cluster[node].status()["groups"][group]["generation"] > generation)
    cluster.wait_ready(READY_S)
    cluster.wait("answer", is_answering)
    print(f"{rank} killed: answered again after {time.monotonic() - began:.0f} s")
    assert cluster[node].status()["groups"][group]["generation"] == generation + 1
