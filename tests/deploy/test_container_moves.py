"""The moves of containers with a real podman. A script that only waits takes the place of yrnode."""

import contextlib
import os
from pathlib import Path

import pytest

from tests.deploy.test_image import ENTRY_POINT
from tests.support.images import IMAGE, LIMITS, NEW_IMAGE, add_podman, build_image, needs_podman
from tests.support.ssh_site import MODEL, SshSite
from yrnode.config.paths import PROGRAMS_DIR
from yrnode.deploy.containers.container import find_container
from yrnode.deploy.containers.container_state import NAMES, ContainerRequest, Move, list_return_moves
from yrnode.deploy.containers.mounts import NodePaths
from yrnode.deploy.ssh.connection import AgentConnection
from yrnode.deploy.ssh.shell import Shell
from yrnode.model.errors import CommandFailed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), needs_podman]
DSCLI_LINK = PROGRAMS_DIR / "dscli"


@pytest.fixture
def host(monkeypatch):
    with SshSite(None) as site, contextlib.closing(AgentConnection("npu1", "")) as connection:
        host = add_podman(site.add_host())
        host.write_program("/usr/lib/yrnode/venvs/first/bin/yrnode", "trap 'exit 0' TERM; tail -f /dev/null & wait")
        host.sh("ln -s venvs/first /usr/lib/yrnode/venv")
        monkeypatch.setenv("PATH", f"{site.dir}:{os.environ['PATH']}")
        with site.desk.entered():
            connection.open()
        host.shell = Shell(connection)
        yield host


def find(host, image, mounts=()):
    paths = NodePaths((MODEL,), directories=("/var/lib/yrnode",))
    return find_container(host.shell, ContainerRequest(image, LIMITS, mounts), paths)


def carry_out(container, moves=None):
    container.carry_out(moves or container.moves, Path("/run/yrnode"))
    return container


def test_the_old_container_keeps_its_files_and_does_not_start_after_a_reboot(host):
    images = host.sh("podman images -aq | sort")
    shell = carry_out(find(host, IMAGE)).enter_running()
    shell.run("sh", "-c", "echo mine >/patch")
    assert carry_out(find(host, NEW_IMAGE)).keep_replaced()
    host.sh("podman stop --all; podman start --all --filter restart-policy=always")
    assert host.sh("podman ps --format '{{.Names}} {{.Image}}'") == f"yrnode localhost/{NEW_IMAGE}"

    host.sh(f"ln -s copied {DSCLI_LINK}")
    revived = carry_out(find(host, IMAGE))
    assert shell.run("cat", "/patch") == "mine"
    host.sh(f"ln -sfn venvs/second /usr/lib/yrnode/venv; rm {DSCLI_LINK}")
    carry_out(revived, list_return_moves(revived.runtime.read_containers()))
    assert shell.run("sh", "-c", "echo $RELEASE; readlink /usr/lib/yrnode/venv") == "2\nvenvs/first"
    assert host.sh(f"readlink {DSCLI_LINK}") == "copied"
    assert host.sh("podman cp yrnode-previous:/patch /tmp/patch; cat /tmp/patch") == "mine"

    for name in NAMES:
        revived.runtime.remove(name)
    assert (host.sh("podman ps -aq"), host.sh("podman images -aq | sort")) == ("", images)


def test_a_runtime_that_does_not_answer(host):
    host.write_program("/usr/local/bin/docker", "exit 1")
    with pytest.raises(CommandFailed, match="the image other:1 is missing; run podman pull"):
        find(host, "other:1")
    host.write_program("/usr/local/bin/podman", "exit 1")
    with pytest.raises(CommandFailed, match="docker does not respond"):
        find(host, IMAGE)


def test_entry_points_and_a_moved_tag(host):
    build_image(host, "own:1", ENTRY_POINT, files={"/root/.bashrc": "echo hello; export LD_LIBRARY_PATH=/of/bashrc"})
    shell = carry_out(find(host, "own:1")).enter_running()
    assert shell.run("sh", "-c", "echo $OF_ENTRY $LD_LIBRARY_PATH") == "1 /of/bashrc"
    assert find(host, "own:1").moves == []

    build_image(host, "own:1", 'ENTRYPOINT ["sh", "-c", "echo serving"]')
    moved = find(host, "own:1")
    assert Move.CREATE in moved.moves
    assert "the entry point of own:1 failed to run a command" in moved.environment.warning
    with pytest.raises(CommandFailed, match=r"/templates of deploy\.mounts is missing"):
        find(host, "own:1", ("/templates",))
