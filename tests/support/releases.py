"""Environments with an earlier release of yrnode, from the history of this repository, or of the datasystem."""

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
VERSION_0_7_0 = "9f3345be"
LAST_RELEASE = VERSION_0_7_0
ETCD_DATASYSTEM = "0.8.1"
"""The last supported datasystem whose workers meet in etcd. It is that of yrnode up to 0.7.0."""
_PROGRAMS = ("etcd", "etcdctl")
_PACKAGES = Path(sysconfig.get_path("purelib")).relative_to(sys.prefix)
_SCRIPT = "#!{python}\nimport sys\nfrom yrnode.cli.main import main\nsys.exit(main())\n"


def require_commit(commit):
    """Skip the test in a source archive or a shallow clone."""
    argv = ["git", "cat-file", "-e", commit]
    if not shutil.which("git") or subprocess.run(argv, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip("needs the earlier releases from the git history")


def build_release(commit):
    """Return the bin directory of an environment with this commit. Its source is in `source` beside that directory.

    Its stacks have `ETCD_DATASYSTEM`, if that is installed.
    """
    require_commit(commit)
    return _build_once(commit, ETCD_DATASYSTEM)


def is_earlier_release(program):
    """Whether it is in a directory of `build_release`."""
    return bool(re.search(r"/releases/(?!checkout-)", str(program)))


def build_checkout(datasystem=ETCD_DATASYSTEM):
    """Return the bin directory of an environment with this checkout and another release of the datasystem."""
    if not (locate_datasystem(datasystem) / _PACKAGES).exists():
        pytest.skip(f"needs: make .versions/datasystem-{datasystem}/.done")
    return _build_once("", datasystem)


def use_datasystem(datasystem=ETCD_DATASYSTEM):
    """Return the changes of a cluster file that give its workers and its fake vLLM this release."""
    programs = build_checkout(datasystem)
    return {"bin.vllm": [programs / "python", "-m", "yrnode.fake_vllm"], "bin.dscli": programs / "dscli"}


def locate_datasystem(release):
    """Return the environment into which the Makefile installs this release, and nothing else."""
    return ROOT / f".versions/datasystem-{release}"


def _build_once(commit, datasystem):
    """It needs no network, because it uses the other packages of the running environment."""
    home = Path(sys.prefix) / "releases" / f"{commit or 'checkout'}-{datasystem}"
    home.parent.mkdir(exist_ok=True)
    with (home.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (home / ".done").exists():
            shutil.rmtree(home, ignore_errors=True)
            _create_environment(home, home / "source" if commit else ROOT, locate_datasystem(datasystem))
            if commit:
                _install_commit(commit, home)
            (home / ".done").touch()
    return home / "bin"


def _create_environment(home, source, datasystem):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", home], check=True)
    # Python reads no .pth files in a directory that is added this way, so it finds no other source of yrnode.
    paths = (source, datasystem / _PACKAGES, sys.prefix / _PACKAGES)
    (home / _PACKAGES / "release.pth").write_text("".join(f"{path}\n" for path in paths))
    script = home / "bin/yrnode"
    script.write_text(_SCRIPT.format(python=home / "bin/python"))
    script.chmod(0o755)
    (home / "bin/dscli").symlink_to(datasystem / "bin/dscli")
    for name in _PROGRAMS:
        (home / "bin" / name).symlink_to(Path(sys.prefix) / "bin" / name)


def _write_metadata(source, packages):
    """Record the release's own dependencies. Its `deploy` would otherwise try to bundle those of this checkout."""
    listed = re.search(r"(?ms)^dependencies = \[(.*?)\]$", (source / "pyproject.toml").read_text())[1]
    lines = ["Name: yrnode", *(f"Requires-Dist: {each}" for each in re.findall(r'"(.+?)"', listed))]
    (packages / "yrnode.dist-info").mkdir()
    (packages / "yrnode.dist-info/METADATA").write_text("\n".join(lines))


def _install_commit(commit, home):
    source = home / "source"
    packages = home / _PACKAGES
    source.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", source], input=archive.stdout, check=True)
    _write_metadata(source, packages)
    if commit in (FORMAT_1, FORMAT_2):
        shutil.copy(pidfd_functions.__file__, packages)
        (packages / "pidfd.pth").write_text("import pidfd_functions; pidfd_functions.install()\n")
    subprocess.run([home / "bin/python", "-m", "compileall", "-q", source / "yrnode"], check=True)
