"""The check of the host for a new revision."""

from __future__ import annotations

import os
import socket
import tempfile
from pathlib import Path

from tests.support.cluster_file import node_file
from yrnode.config.load import parse_cluster_file
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.host_checks import find_revision_problem
from yrnode.programs.specs import build_specs, create_host


def test_only_the_ports_of_the_running_revision_count_as_free() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        host = create_host(
            parse_cluster_file(str(node_file(1)).encode(), "file", Path(directory)).cluster, "n0", os.environ
        )
        new, running = PreflightContext(host, build_specs(host)[-1:], True), PreflightContext(host, (), True)
        port = host.cluster.groups["serve"].port
        with socket.create_server(("127.0.0.1", port)):
            assert f":{port} (groups.serve.port) is in use" in find_revision_problem(new, running, ())
            assert find_revision_problem(new, running, {port}) == ""
