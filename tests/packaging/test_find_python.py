"""`make demo` and `make test` find a usable Python, or say in one line what is missing."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support.pages import ROOT
from tests.support.waiting import scale
from yrnode.deploy.ssh.wheels import Platform, parse_pins

# This interpreter with another version, and without some modules.
PYTHON = """#!{executable} -I
import sys
sys.version_info = {version}
sys.executable = sys.argv[0]
sys.modules.update(dict.fromkeys({missing}))
exec(sys.argv[-1])
"""
BROKEN_SHIM = "#!/bin/sh\necho 'pyenv: python3.11: command not found' >&2\nexit 127\n"


def python(minor, *missing):
    return PYTHON.format(executable=sys.executable, version=(3, minor, 0), missing=missing)


def getconf(glibc):
    return {"my bin/getconf": f"#!/bin/sh\necho glibc {glibc}\n"}


def run_make(host, programs, *arguments):
    """Print the commands of a target in a new checkout, on a host with only these programs."""
    for path, text in programs.items():
        (host / path).parent.mkdir(parents=True, exist_ok=True)
        (host / path).write_text(text)
        (host / path).chmod(0o755)
    for name in ("Makefile", "pyproject.toml"):
        shutil.copy(ROOT / name, host)
    shutil.copytree(ROOT / "packaging", host / "packaging")
    script = host / "packaging/tools/find_python.sh"
    script.write_text(script.read_text().replace(" /opt/", f" {host}/opt/").replace(" /usr/", f" {host}/usr/"))
    (host / "tools").mkdir()
    (host / "tools/tail").symlink_to(shutil.which("tail"))
    env = {"PATH": f"{host}/shims:{host}/my bin:{host}/tools", "HOME": str(host)}
    argv = [shutil.which("make"), "--dry-run", "MAKE=:", *arguments]
    return subprocess.run(argv, cwd=host, env=env, capture_output=True, text=True, timeout=scale(60), check=False)


@pytest.mark.parametrize(
    ("usable", "minor", "others"),
    [
        ("my bin/python3", 10, {}),
        ("my bin/python", 12, {"my bin/python3": python(9)}),
        ("my bin/python3.12", 12, {"my bin/python3": python(14)}),
        ("my bin/python3.11", 11, {"shims/python3.11": BROKEN_SHIM}),
        ("my bin/python3.10", 10, {"my bin/python3.11": python(11, "ensurepip")}),
        ("miniconda3/envs/a/bin/python3.10", 10, {"miniconda3/bin/python3": python(14)}),
        ("opt/conda/bin/python3.12", 12, {"my bin/python3": python(14)}),
        (".pyenv/versions/3.11.7/bin/python3.11", 11, {"shims/python3": BROKEN_SHIM}),
        (".pyenv/versions/3.12.1/bin/python3.12", 12, {"my bin/python3.15": python(15)}),
        ("my bin/python3", 15, {}),
        ("my bin/python3", 13, {"my bin/python3.11": python(11, "ensurepip")}),
        ("my bin/python3.15", 15, {"my bin/python3": python(9), "my bin/python3.14": python(14)}),
    ],
)
def test_a_usable_python_is_found(tmp_path, usable, minor, others):
    done = run_make(tmp_path, {usable: python(minor), **others}, "demo")
    assert f'"{tmp_path / usable}" -m venv .venv' in done.stdout, done


@pytest.mark.parametrize(
    ("target", "glibc", "minor", "environment"),
    [("demo", "2.35", 13, ".venv/demo"), ("demo", "2.34", 12, ".venv/demo"), ("test", "2.35", 11, ".venv")],
)
def test_the_demo_takes_the_newest_python_with_the_datasystem(tmp_path, target, glibc, minor, environment):
    programs = {f".pyenv/versions/3.{each}/bin/python3.{each}": python(each) for each in (11, 12, 13)}
    programs |= {"my bin/python3.10": python(10), "my bin/python3.15": python(15), **getconf(glibc)}
    assert f'/python3.{minor}" -m venv {environment} ' in run_make(tmp_path, programs, target).stdout


@pytest.mark.parametrize(
    ("glibc", "releases"),
    [("2.34", ["0.8.1", "0.8.1", "0.8.1", None, None]), ("2.35", ["0.8.1", "0.10.1", "0.10.1", "0.10.1", None])],
)
def test_the_demo_installs_a_datasystem_that_has_a_wheel(tmp_path, glibc, releases):
    commands = run_make(tmp_path, {"my bin/python3": python(11), **getconf(glibc)}, "demo").stdout
    select = re.search(r"(?m)^.* packaging/requirements/local.txt", commands)[0]
    lock = subprocess.check_output(select, shell=True, cwd=ROOT, text=True)
    pins = [pin for pin in parse_pins(lock) if pin.name == "openyuanrong-datasystem"]
    for minor, release in enumerate(releases, 10):
        selected = [pin.version for pin in pins if Platform(f"3.{minor}", "x86_64", 34).matches(pin.marker)]
        assert selected == ([release] if release else [])


@pytest.mark.parametrize("minor", [10, 15])
def test_the_variable_overrides_the_search(tmp_path, minor):
    programs = {"my bin/python3.11": python(11), "my bin/other": python(minor)}
    assert f'"{tmp_path}/my bin/other" -m venv' in run_make(tmp_path, programs, "test", "PYTHON=other").stdout


@pytest.mark.parametrize(
    ("programs", "arguments", "words"),
    [
        ({"my bin/python3": python(15, "ssl")}, ["demo"], "lacks the module ssl"),
        ({"my bin/python3": python(9)}, ["test"], "is Python 3.9"),
        ({"my bin/python3": python(9)}, ["demo"], "is Python 3.9"),
        ({"my bin/python3": python(11, "ensurepip")}, ["demo"], "apt install python3.11-venv"),
        ({"shims/python3": BROKEN_SHIM}, ["demo"], "none was found"),
        ({"my bin/python3": python(11)}, ["demo", "PYTHON=missing"], "PYTHON=missing does not run"),
        ({"my bin/python3": python(11), "my bin/old": python(9)}, ["demo", "PYTHON=old"], "is Python 3.9"),
    ],
)
def test_one_line_says_what_is_missing(tmp_path, programs, arguments, words):
    done = run_make(tmp_path, programs, *arguments)
    (line,) = (done.stdout + done.stderr).splitlines()
    assert done.returncode == 2
    assert "Python 3.10 or later is needed" in line
    assert words in line
