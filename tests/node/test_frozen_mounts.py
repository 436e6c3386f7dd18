"""The directories that a daemon watches for a mount that does not answer."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.cluster_file import node_file
from yrnode.config.load import parse_cluster_file
from yrnode.node.runner import directory_monitor
from yrnode.node.state import NodeState
from yrnode.telemetry.events import EventLog


async def test_the_directory_of_a_model_is_only_read(monkeypatch: pytest.MonkeyPatch) -> None:
    file = node_file().changed({"groups.serve.model": "/model"})
    cluster = parse_cluster_file(str(file).encode(), "cluster.yaml", Path("/")).cluster
    monkeypatch.setattr(directory_monitor, "DirectoryWatcher", watcher := Mock())
    state = NodeState({}, {"serve": Mock()}, node_name="n0")
    await directory_monitor.DirectoryMonitor(lambda: cluster, state, EventLog(None)).close()
    is_written = {call.args[0].name: call.args[1] for call in watcher.call_args_list}
    assert is_written == {"state": True, "run": True, "log": True, "model": False}
