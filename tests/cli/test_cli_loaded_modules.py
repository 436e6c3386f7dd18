"""Commands load only the modules that they need, and parse no cluster file that the daemon has validated."""

import argparse
import os
import subprocess
import sys

import pytest

from tests.support.cluster_file import node_file
from tests.support.node import yrnode
from tests.support.waiting import scale
from yrnode.cli import client
from yrnode.cli.client import locate_by_valid_file, locate_daemon
from yrnode.cli.valid_file import ValidFileReporter

LARGE = {"aiohttp", "pydantic", "asyncio", "ruamel", "psutil", "rich", "yrnode.model.facts"}
PROGRAMS = {"aiohttp", "yrnode.programs.registry"}


@pytest.fixture(scope="module")
def daemon():
    with yrnode(node_file(ranks=1), ready=True) as node:
        node.wait_for_etcd()
        yield node


def wait_for_validation(daemon):
    return daemon.wait("the validation of the file", lambda: locate_by_valid_file(str(daemon.config), None))


@pytest.fixture
def text(daemon):
    """The text of the cluster file, which is restored after the test."""
    wait_for_validation(daemon)
    original = daemon.config.read_text()
    yield original
    daemon.config.write_text(original)


@pytest.mark.parametrize(
    ("line", "unneeded"),
    [
        *((line, LARGE) for line in ("status", "incidents", "availability", "starts", "events")),
        *((line, LARGE) for line in ("config history", "keys list", "rollout --dry-run", "stop serve --dry-run")),
        ("drain --dry-run", LARGE),
        ("logs rank/serve/0", PROGRAMS),
        ("apply --dry-run", PROGRAMS),
    ],
)
def test_a_command_loads_no_large_module_that_it_does_not_need(daemon, line, unneeded):
    wait_for_validation(daemon)
    code = "import sys; from yrnode.cli.main import main; code = main(); print(*sys.modules); sys.exit(code)"
    argv = [sys.executable, "-c", code, *line.split(), "--config", str(daemon.config)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=scale(30), check=False)
    assert done.returncode == 0, done.stderr
    loaded = set(done.stdout.splitlines()[-1].split())
    assert "yrnode.cli.client" in loaded
    assert not loaded & unneeded


def test_the_daemon_reports_the_location_that_the_file_gives(daemon, monkeypatch):
    reported = wait_for_validation(daemon)
    monkeypatch.setattr(client, "locate_by_valid_file", lambda *_: None)
    assert locate_daemon(argparse.Namespace(config=daemon.config, node=None)) == reported


def test_an_error_in_the_file_is_reported_at_once(daemon, text):
    daemon.config.write_text(f"{text}unknown: 1\n")
    assert daemon.cli("starts").stderr.endswith("using the running daemon, see yrnode check\n")


def test_an_edited_file_is_validated_again(daemon, text):
    before = wait_for_validation(daemon)
    daemon.config.write_text(f"{text}# edited\n")
    assert wait_for_validation(daemon) == before


def test_the_validation_holds_only_for_the_same_node_path_and_version(daemon, monkeypatch):
    wait_for_validation(daemon)
    link = daemon.dir / "link.yaml"
    os.symlink(daemon.config, link)
    assert locate_by_valid_file(str(link), None) is None
    assert locate_by_valid_file(str(daemon.config), "n1") is None
    monkeypatch.setattr(client, "__version__", "99.0.0")
    assert locate_by_valid_file(str(daemon.config), None) is None


async def test_an_invalid_file_is_not_reported_as_valid(file):
    async def read_file():
        return f"{file.read_text()}unknown: 1\n"

    location = {"cluster": "lab", "node": "n0", "file": str(file)}
    await ValidFileReporter(location, read_file).update()
    assert "valid_file" not in location
