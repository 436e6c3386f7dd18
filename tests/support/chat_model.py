"""The stack of `make demo-model`, with the lab's vLLM and the model that `make chat-model` has downloaded."""

import contextlib
import os
from unittest.mock import patch

from tests.support import vllm
from tests.support.waiting import scale
from yrnode.cli import demo as demo_command
from yrnode.cli.client import DaemonClient
from yrnode.demo.cpu_replicas import create_model_stack, list_rank_urls
from yrnode.demo.hub_model import DEFAULT_MODEL
from yrnode.programs.vllm.spec.rank_packages import write_package_files


def build_demo_env():
    """Return the variables with which the demo finds both without a network."""
    vllm.lab_env()
    path = f"{vllm.LAB}/venv/bin{os.pathsep}{os.environ['PATH']}"
    return os.environ | {"PATH": path, "HF_HUB_CACHE": f"{vllm.LAB}/hub", "HF_HUB_OFFLINE": "1"}


def add_plugin(directory, name, source):
    """Give the ranks of the demo in this directory a plug-in for vLLM. Its source has a function `register`."""
    files = {
        f"{name}.py": source,
        f"{name}-1.dist-info/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n",
        f"{name}-1.dist-info/entry_points.txt": f"[vllm.general_plugins]\n{name} = {name}:register\n",
    }
    write_package_files(directory / "python", files)


class ModelCluster:
    def __init__(self, stack):
        self.dir = stack.dir
        (self.daemon,) = map(DaemonClient, demo_command._locate_daemons(stack))
        self.rank_urls = list_rank_urls(stack)
        self.relay_url = self.status()["router"]["url"]

    def status(self):
        return self.daemon.get_json("/status")


@contextlib.contextmanager
def model_cluster(change):
    """Yield the ready cluster. `change` gets the data of its cluster file, and its directory."""
    with patch.dict(os.environ, build_demo_env()):
        stack = create_model_stack(DEFAULT_MODEL)
    try:
        with stack.edit_file() as data:
            change(data, stack.dir)
        (status,) = demo_command._wait_until_ready(stack, stack.start() + scale(vllm.READY_S)).values()
        assert status["ready"], status["reasons"]
        yield ModelCluster(stack)
    finally:
        stack.stop()
        stack.remove()
