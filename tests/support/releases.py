"""Earlier releases of yrnode, built from the history of this repository."""

import fcntl
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support import pidfd_functions
from tests.support.pages import ROOT

FORMAT_1 = "1140e47"
FORMAT_2 = "750b868"
VERSION_0_6_0 = "e57ebd6b"
LAST_RELEASE = VERSION_0_6_0
_PROGRAMS = ("etcd", "etcdctl", "dscli")
_SCRIPT = "#!{python}\nimport sys\nfrom yrnode.cli.main import main\nsys.exit(main())\n"


def require_commit(commit):
    """Skip the test in a source archive or a shallow clone."""
    argv = ["git", "cat-file", "-e", commit]
    if not shutil.which("git") or subprocess.run(argv, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip("needs the earlier releases from the git history")


def build_release(commit):
    """Return the bin directory of an environment with this commit. Its source is in `source` beside that directory.

    It is built once and without a network, because it uses the packages of the running environment.
    """
    require_commit(commit)
    home = Path(sys.prefix) / "releases" / commit
    home.parent.mkdir(exist_ok=True)
    with (home.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (home / ".done").exists():
            shutil.rmtree(home, ignore_errors=True)
            _install(commit, home)
            (home / ".done").touch()
    return home / "bin"


def _write_metadata(source, packages):
    """Record the release's own dependencies. Its `deploy` would otherwise try to bundle those of this checkout."""
    listed = re.search(r"(?ms)^dependencies = \[(.*?)\]$", (source / "pyproject.toml").read_text())[1]
    lines = ["Name: yrnode", *(f"Requires-Dist: {each}" for each in re.findall(r'"(.+?)"', listed))]
    (packages / "yrnode.dist-info").mkdir()
    (packages / "yrnode.dist-info/METADATA").write_text("\n".join(lines))


def _install(commit, home):
    source = home / "source"
    python = home / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home], check=True)
    source.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    # Python reads no .pth files in a directory that is added this way, so it does not find this checkout.
    packages = Path(sysconfig.get_path("purelib"))
    own_packages = home / packages.relative_to(sys.prefix)
    (own_packages / "release.pth").write_text(f"{source}\n{packages}\n")
    _write_metadata(source, own_packages)
    if commit in (FORMAT_1, FORMAT_2):
        shutil.copy(pidfd_functions.__file__, own_packages)
        (own_packages / "pidfd.pth").write_text("import pidfd_functions; pidfd_functions.install()\n")
    script = home / "bin" / "yrnode"
    script.write_text(_SCRIPT.format(python=python))
    script.chmod(0o755)
    for name in _PROGRAMS:
        (home / "bin" / name).symlink_to(Path(sys.prefix) / "bin" / name)
    subprocess.run([python, "-m", "compileall", "-q", source / "yrnode"], check=True)
