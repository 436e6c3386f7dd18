"""What a test writes on a temporary host does not reach this machine."""

import contextlib
import sys
import tempfile
from pathlib import Path

import pytest

from tests.systemd.systemd_host import SystemdHost

pytestmark = pytest.mark.long


@pytest.mark.parametrize("place", ["/var/cache", "/dev/shm"], ids=["the root file system", "another file system"])
def test_the_prefix_of_python_is_readable_and_stays_unchanged(monkeypatch, place):
    """The prefix of a distribution's Python is /usr, where tests install programs."""
    with tempfile.TemporaryDirectory(dir=place) as prefix:
        program = Path(prefix, "bin/python3")
        program.parent.mkdir()
        program.write_text("original")
        monkeypatch.setattr(sys, "base_prefix", prefix)
        with contextlib.closing(SystemdHost(init="none")) as host:
            assert host.run("cat", str(program)) == "original"
            host.run("tee", str(program), stdin="changed", check=False)
        assert program.read_text() == "original"
