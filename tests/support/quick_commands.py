"""Run the commands of real nodes in the test's process. A new interpreter needs up to a second of CPU time."""

import threading

import pytest

from tests.support.commands import call_yrnode
from tests.support.node import RunningNode

_REQUESTS = ("apply", "rollout", "start", "stop", "restart", "pause", "resume", "drain", "drill")
_QUERIES = ("status", "config", "render", "logs", "cache", "incidents", "starts")


@pytest.fixture
def quick_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """For nodes in this network namespace. Commands of earlier releases and of other threads still get a process."""
    start_process = RunningNode.cli

    def cli(node, *words, **options):
        # `apply --local` takes the lock of the node.
        is_client = words[0] in (*_REQUESTS, *_QUERIES) and "--local" not in words
        # `call_yrnode` redirects the output of all threads.
        is_main_thread = threading.current_thread() is threading.main_thread()
        if is_client and is_main_thread and node.program == RunningNode.program:
            return call_yrnode(*words, *node._which)
        return start_process(node, *words, **options)

    monkeypatch.setattr(RunningNode, "cli", cli)
