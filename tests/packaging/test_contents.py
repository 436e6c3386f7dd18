"""The package contents match the repository. test_package_life.py builds and installs real packages."""

from __future__ import annotations

import os
import re
import subprocess
import zipfile
from pathlib import Path
from typing import Any

import packages
import pytest

from tests.support.pages import FILE, ROOT, list_code_lines, list_links
from tests.support.prometheus import load
from tests.support.waiting import scale
from yrnode.config.cluster import Cluster
from yrnode.deploy.ssh.wheels import PYTHONS, Pin, Platform, hash_file, parse_pins, select_wheels
from yrnode.model.errors import CommandFailed

NFPM = load(ROOT / "packaging/nfpm.yaml")
UNIT = (ROOT / "systemd/yrnode.service").read_text()


def sources() -> list[str]:
    scripts = [s for kind in packages.SLOTS for s in NFPM["overrides"][kind]["scripts"].values()]
    return [*(e["src"] for e in NFPM["contents"] if "src" in e and e.get("type") != "symlink"), *scripts]


def test_each_file_is_in_the_repository_or_made_by_the_build() -> None:
    made = {"manual/", "wheelhouse/", "setup", "yrnode.1.gz", "completion.bash", "completion.zsh"}
    made |= {f"{kind}-{slot}" for kind, slots in packages.SLOTS.items() for slot in slots}
    asked = {s.removeprefix("${STAGE}/") for s in sources() if s.startswith("${STAGE}/")}
    assert asked == made
    assert [s for s in sources() if not s.startswith("${STAGE}/") and not list(ROOT.glob(s))] == []


def test_each_destination_is_unique() -> None:
    places = [(e["dst"], e.get("packager")) for e in NFPM["contents"]]
    assert len(set(places)) == len(places)


SHARE = "/usr/share/doc/yrnode"
SOURCE_ONLY = ("packaging/requirements/",)
"""The pages name these files for an installation from the source."""


def installed(packager: str) -> set[str]:
    """The files of a package that come from the repository, by where they are installed."""
    found = set()
    for entry in NFPM["contents"]:
        src, dst = entry.get("src", ""), entry["dst"]
        if entry.get("type") or src.startswith("${STAGE}/") or entry.get("packager", packager) != packager:
            continue
        # nfpm: many files go below a directory
        found |= {dst + path.name for path in ROOT.glob(src)} if dst.endswith("/") else {dst}
    return found


def resolved(path: str) -> str:
    """Resolve the symbolic links that the package installs."""
    path = os.path.normpath(path)
    for entry in NFPM["contents"]:
        if entry.get("type") == "symlink" and path.startswith(entry["dst"] + "/"):
            target = os.path.normpath(os.path.join(os.path.dirname(entry["dst"]), entry["src"]))
            path = target + path.removeprefix(entry["dst"])
    return path


def list_broken_references(page: str, text: str, packager: str) -> list[str]:
    """List the files that an installed page refers to, but that are not installed."""
    there = installed(packager)
    found = {os.path.join(os.path.dirname(page), link.partition("#")[0] or page) for link in list_links(text)}
    named = {name for line in list_code_lines(text) for name in FILE.findall(line)}
    found |= {f"{SHARE}/{name}" for name in named if not name.startswith(SOURCE_ONLY)}
    whole = {path: resolved(path) for path in found}
    return sorted(
        path for path, at in whole.items() if at not in there and not any(f.startswith(at + "/") for f in there)
    )


@pytest.mark.parametrize("packager", packages.SLOTS)
def test_installed_pages_refer_only_to_installed_files(packager: str) -> None:
    pages = {p: p.removeprefix(SHARE + "/") for p in installed(packager) if p.endswith(".md")}
    assert {"README.md", "README.zh-CN.md", "docs/guides/install.md"} <= set(pages.values())
    assert {
        p: missing
        for p, own in pages.items()
        # These two describe the source.
        if own not in ("ARCHITECTURE.md", "CONTRIBUTING.md")
        and (missing := list_broken_references(p, (ROOT / own).read_text(), packager))
    } == {}


def test_a_broken_reference_is_detected() -> None:
    text = "[a](../packaging/prometheus/alerts.yaml) [b](../Makefile) `packaging/tools/x.py` `config/local-demo.yaml`"
    assert list_broken_references(f"{SHARE}/docs/x.md", text, "deb") == [
        f"{SHARE}/docs/../Makefile",
        f"{SHARE}/packaging/tools/x.py",
    ]


def test_the_unit_starts_what_the_package_installs() -> None:
    (link,) = [e for e in NFPM["contents"] if e["dst"] == "/usr/bin/yrnode"]
    assert re.findall(r"^ExecStart=(\S+)", UNIT, re.MULTILINE) == [link["dst"]]
    assert "root=/usr/lib/yrnode\n" in script("setup")
    assert link["src"] == "/usr/lib/yrnode/venv/bin/yrnode"


def test_the_directories_are_those_of_the_unit_and_of_the_defaults() -> None:
    (line,) = [w for w in (ROOT / "packaging/tmpfiles.conf").read_text().splitlines() if w[0] != "#"]
    run_dir = line.split()[1]
    assert run_dir == str(Cluster.model_fields["run_dir"].default)
    for key, base in (("Runtime", "/run"), ("State", "/var/lib"), ("Logs", "/var/log")):
        (name,) = re.findall(rf"^{key}Directory=(\S+)", UNIT, re.MULTILINE)
        assert f"{base}/{name}" in script("deb", "postrm")


def test_the_effect_of_a_purge_is_documented() -> None:
    (row,) = re.findall(
        r"^\| `dpkg -P yrnode` \| (.*) \|$", (ROOT / "docs/guides/install.md").read_text(), re.MULTILINE
    )
    assert "rm -rf /var/log/yrnode\n" in script("deb", "postrm")
    kept = "[ -n \"$(find /run/yrnode -name '*.json' 2>/dev/null)\" ] || rm -rf /run/yrnode\n"
    assert kept in script("deb", "postrm")
    assert "`/var/log/yrnode`" in row
    assert "`/run/yrnode` unless" in row


def test_the_wheels_are_for_the_pythons_that_yrnode_runs_with() -> None:
    assert 'requires-python = ">=3.10"' in (ROOT / "pyproject.toml").read_text()
    assert PYTHONS == ("3.10", "3.11", "3.12", "3.13", "3.14", "3.15")
    assert "pythons='3.10 3.11 3.12 3.13 3.14 3.15'\n" in script("setup")


def test_the_build_requirements_include_the_runtime_pins() -> None:
    base, build = (
        {(p.name, p.marker): p for p in parse_pins((ROOT / f"packaging/requirements/{name}.txt").read_text())}
        for name in ("base", "packages")
    )
    assert {key: build.get(key) for key in base} == base


def script(kind: str, slot: str = "") -> str:
    return packages.script(kind, slot or kind, "1.2.3")


@pytest.mark.parametrize("kind", ["setup", "deb", "rpm"])
def test_scripts_have_valid_sh_syntax(kind: str) -> None:
    subprocess.run(["sh", "-n"], input=script(kind), text=True, timeout=scale(20), check=True)


def run_find_python(tmp_path: Path, found: str, **named: str) -> subprocess.CompletedProcess[str]:
    """Run `find_python` on a host whose only Python has the version `found`."""
    python = tmp_path / "python3"
    python.write_text(
        f'#!/bin/sh\ncase "$*" in *realpath*) echo "$0";; -V) echo "Python {found}.1";; *) echo {found};; esac\n'
    )
    python.chmod(0o755)
    text = re.sub(r"^PATH=.*$", f"PATH={tmp_path}:/usr/bin:/bin", packages.script("rpm", "none", "1.2.3"), flags=re.M)
    # Hide the other Python installations of this machine.
    text = text.replace("python3 $versions", "python3").replace("/usr/local/", "/x/")
    text = text.replace("/etc/yrnode/environment 2", f"{tmp_path}/environment 2")
    env = {k: v.replace("HERE", str(tmp_path)) for k, v in named.items()}
    return subprocess.run(
        ["sh"], input=f"{text}\nfind_python", env=env, text=True, capture_output=True, timeout=scale(20), check=False
    )


@pytest.mark.parametrize("found", PYTHONS)
def test_the_default_python_is_used_if_it_is_supported(tmp_path: Path, found: str) -> None:
    done = run_find_python(tmp_path, found)
    assert (done.returncode, done.stdout.strip(), done.stderr) == (0, str(tmp_path / "python3"), "")


@pytest.mark.parametrize("found", ["3.9", "3.16"])
def test_an_unsupported_python_is_reported_with_advice(tmp_path: Path, found: str) -> None:
    done = run_find_python(tmp_path, found)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == (
        "yrnode: found no supported Python (3.10 3.11 3.12 3.13 3.14 3.15) with the venv module"
        f" (python3 is Python {found}.1)"
        ": install one, set it in /etc/yrnode/environment as YRNODE_PYTHON=/path/to/python3, then run"
        " /usr/lib/yrnode/setup\n"
    )


def test_a_python_is_named_by_a_variable_or_in_the_file(tmp_path: Path) -> None:
    other = tmp_path / "other"
    assert run_find_python(tmp_path, "3.11", YRNODE_PYTHON=str(other)).stderr.startswith(
        f"yrnode: YRNODE_PYTHON={other} is not a supported Python"
    )
    assert run_find_python(tmp_path, "3.11", YRNODE_PYTHON="HERE/python3").returncode == 0
    for text in (f"A=1\nYRNODE_PYTHON={other}\nB=2\n", f'YRNODE_PYTHON="{other}"\n'):
        (tmp_path / "environment").write_text(text)
        assert f"YRNODE_PYTHON={other} is not a supported Python" in run_find_python(tmp_path, "3.11").stderr


def test_pins_are_read_with_markers_and_hashes() -> None:
    first = "A_b==1 \\\n    --hash=sha256:aa \\\n    --hash=sha256:bb\n"
    second = "c==2 ; python_version < '3.11' \\\n    --hash=sha256:cc\n"
    assert parse_pins(first + second) == [
        Pin("a-b", "1", "", ("aa", "bb")),
        Pin("c", "2", "python_version < '3.11'", ("cc",)),
    ]
    with pytest.raises(ValueError, match="no pin with hashes: d==1"):
        parse_pins("d==1\n")


def wheel(where: Path, name: str, *requires: str) -> Path:
    file = where / f"{name}-1-py3-none-any.whl"
    with zipfile.ZipFile(file, "w") as archive:
        lines = "".join(f"Requires-Dist: {r}\n" for r in requires)
        archive.writestr(f"{name}-1.dist-info/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: 1\n{lines}")
    return file


def test_only_transitive_runtime_dependencies_are_selected(tmp_path: Path) -> None:
    def names(python: str) -> list[Any]:
        found = select_wheels(["a>=1", 'x; extra == "dev"'], None, Platform(python, "aarch64"), tmp_path)
        return [w.name.split("-")[0] for w in found]

    at_hand = [
        wheel(tmp_path, "a", "b; python_version < '3.11'", "c; platform_machine == 'aarch64'"),
        wheel(tmp_path, "b"),
        wheel(tmp_path, "c", "a"),
        wheel(tmp_path, "builds"),
    ]
    assert names("3.10") == ["a", "b", "c"]
    assert names("3.11") == ["a", "c"]
    at_hand[2].rename(tmp_path / "c-1-cp311-cp311-manylinux2014_x86_64.whl")
    with pytest.raises(CommandFailed, match=r"is missing a wheel of c for Python 3\.11 on aarch64"):
        names("3.11")


@pytest.mark.parametrize(("python", "tag"), [("3.10", "cp39"), ("3.11", "cp311"), ("3.13", "cp311")])
def test_of_two_usable_wheels_the_one_that_pip_downloads_is_selected(tmp_path: Path, python: str, tag: str) -> None:
    for built_for in ("cp39", "cp311"):
        wheel(tmp_path, "a").rename(tmp_path / f"a-1-{built_for}-abi3-manylinux2014_aarch64.whl")
    (found,) = select_wheels(["a"], None, Platform(python, "aarch64"), tmp_path)
    assert found.name.split("-")[2] == tag


def test_a_wheel_with_another_hash_is_not_selected(tmp_path: Path) -> None:
    file = wheel(tmp_path, "a")
    arguments = ["a"], [Pin("a", "1", "", (hash_file(file),))], Platform("3.11", "x86_64"), tmp_path
    assert select_wheels(*arguments) == [file]
    wheel(tmp_path, "a", "b")
    with pytest.raises(CommandFailed, match="is missing the locked wheel of a "):
        select_wheels(*arguments)
