"""An offline host with a real systemd, and the commands to install and remove .deb and .rpm packages on it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from tests.support.cluster_file import REMOVED, node_file
from tests.support.etcd import ETCD, PARTS
from tests.support.node import BIN, RunningNode
from tests.systemd.systemd_host import Service, SystemdHost

CONFIG = "/etc/yrnode/cluster.yaml"
SETUP = "/usr/lib/yrnode/setup"
# Ignored paths: the state of the package managers, man-db and systemd.
_IGNORED_PATHS = (
    "/var/lib/dpkg",
    "/var/log/dpkg.log",
    "/var/lib/rpm",
    "/var/cache",
    "/var/lib/systemd",
    "/var/log/journal",
    "/run/systemd",
    # copies and locks that useradd leaves
    *(
        "/etc/.pwd.lock",
        "/etc/passwd-",
        "/etc/shadow-",
        "/etc/group-",
        "/etc/gshadow-",
        "/etc/subuid-",
        "/etc/subgid-",
    ),
)
_FIND_FILES = "find /etc /usr /opt /srv /var /var/log /run -xdev"


class Host(Service):
    """Its cluster file has etcd, a worker and a rank in the directories that yrnode has by default."""

    def __init__(self, *bind_paths: Path) -> None:
        # Use the Python of this checkout: the fake vLLM needs the datasystem SDK, which is not packaged.
        programs = {"vllm": [BIN / "python", "-m", "yrnode.fake_vllm"], "etcd": ETCD, "dscli": BIN / "dscli"}
        self.file = node_file(ranks=1, cache=True, bin=programs).changed(
            dict.fromkeys(("state_dir", "run_dir", "log_dir"), REMOVED)
        )
        self.text = str(self.file)
        RunningNode.__init__(self, self.file)
        try:
            self.box = SystemdHost(self.dir, *bind_paths)
        except BaseException:
            RunningNode.close(self)
            raise
        # Debian would index all manual pages anew after each step
        self.box.run("rm", "-f", "/var/lib/man-db/auto-update")
        # etcd runs as yrnode-etcd, and the interpreter of this checkout may be below it
        self.box.run("chmod", "711", "/root")

    def run_command(self, *argv: str, timeout: float = 180) -> tuple[int, str]:
        """Run a command. Return its exit code and its combined stdout and stderr."""
        text = self.box.run("sh", "-c", '"$@" 2>&1; echo "$?"', "sh", *argv, timeout=timeout)
        output, _, code = text.rpartition("\n")
        return int(code), output

    def files(self) -> set[str]:
        """List all files in the directories that a package may change, except for ignored paths."""
        found = self.box.run(*_FIND_FILES.split()).splitlines()
        return {f for f in found if not f.startswith(_IGNORED_PATHS)}

    def start(self) -> None:  # type: ignore[override]
        self.box.write(CONFIG, self.text)
        self.box.systemctl("enable", "--now", "yrnode")
        self.wait_ready()

    def version(self) -> str:
        return self.box.run("yrnode", "--version").removeprefix("yrnode ")

    def environments(self) -> list[str]:
        return self.box.run("ls", "/usr/lib/yrnode/venvs").split()


class Deb:
    """The dpkg commands. `fails`: dpkg's exit code if a maintainer script fails."""

    fails = 1
    parents: frozenset[str] = frozenset()
    suffix = ".deb"

    def install(self, file: Path) -> list[str]:
        return ["dpkg", "-i", str(file)]

    remove = ("dpkg", "-r", "yrnode")


class Rpm:
    """The rpm commands, using Debian's rpm. Its database has no Python package, so dependencies are not checked."""

    fails = 0
    # These directories already exist on an RPM-based host.
    parents = frozenset({"/usr/share/licenses", "/usr/share/zsh/site-functions"})
    suffix = ".rpm"

    def __init__(self) -> None:
        usr = PARTS.parent
        libraries = ":".join(map(str, usr.glob("lib/*-linux-gnu")))
        self.rpm = ["env", f"LD_LIBRARY_PATH={libraries}", f"RPM_CONFIGDIR={usr}/lib/rpm", str(PARTS / "rpm")]
        self.remove = (*self.rpm, "--force-debian", "-e", "yrnode")

    def install(self, file: Path) -> list[str]:
        return [*self.rpm, "--force-debian", "--nodeps", "--oldpackage", "--replacepkgs", "-U", str(file)]


KINDS: dict[str, Callable[[], Deb | Rpm]] = {"deb": Deb, "rpm": Rpm}
