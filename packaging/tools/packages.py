"""`make packages`: build a wheel, and a .deb, a .rpm and a wheelhouse for each architecture, into dist/.

Builds are reproducible: all timestamps are the commit time, or SOURCE_DATE_EPOCH if it is set.
"""

from __future__ import annotations

import argparse
import gzip
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from string import Template

import wheelhouse

from yrnode.deploy.ssh import wheels

ROOT = Path(__file__).resolve().parents[2]
TOOLS = ROOT / "packaging/tools"
SCRIPTS = ROOT / "packaging/scripts"
REQUIREMENTS = ROOT / "packaging/requirements"
WORK = ROOT / "build/packages"
SLOTS = {"deb": ("postinst", "prerm", "postrm"), "rpm": ("post", "preun", "postun")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=ROOT / "dist", help="output directory (default: dist/)")
    parser.add_argument("--arch", action="append", choices=wheelhouse.MACHINES, help="default: all architectures")
    parser.add_argument("--version", help="override the version, to test an upgrade")
    args = parser.parse_args()
    began = time.monotonic()
    args.out.mkdir(parents=True, exist_ok=True)
    out = args.out.resolve()
    os.environ["SOURCE_DATE_EPOCH"] = str(epoch())
    with tempfile.TemporaryDirectory(prefix="yrnode-build-") as scratch:
        source = Path(scratch, "source")
        version = copy_source(source, args.version)
        wheel = build_wheel(source, out)
        files = [wheel]
        for arch in args.arch or wheelhouse.MACHINES:
            stage = Path(scratch, arch)
            stage_files(stage, source, wheel, version, arch)
            files.append(archive(stage / "wheelhouse", out / f"yrnode-{version}-wheelhouse-{arch}.tar"))
            files += [package(kind, stage, version, arch, out) for kind in SLOTS]
    sums = [f"{wheels.hash_file(file)}  {file.name}\n" for file in files]
    (out / "SHA256SUMS").write_text("".join(sums))
    for file in files:
        print(f"{file.stat().st_size / 1e6:7.1f} MB  {file}")
    print(f"{time.monotonic() - began:7.1f} s")


def epoch() -> int:
    """SOURCE_DATE_EPOCH, or the commit time in seconds."""
    given = os.environ.get("SOURCE_DATE_EPOCH")
    if not given:
        given = subprocess.run(
            ["git", "log", "-1", "--format=%ct"], cwd=ROOT, check=True, capture_output=True, text=True
        ).stdout
    return int(given)


def copy_source(where: Path, version: str | None) -> str:
    """Copy the sources of the wheel, without build output and caches. Return the version."""
    where.mkdir()
    for name in ("yrnode", "config", "docs", "packaging", "systemd"):
        shutil.copytree(ROOT / name, where / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copyfile(ROOT / name, where / name)
    init = where / "yrnode/__init__.py"
    text = init.read_text("utf-8")
    if version:
        text = re.sub(r'^__version__ = ".*"$', f'__version__ = "{version}"', text, flags=re.MULTILINE)
        init.write_text(text, "utf-8")
    return re.findall(r'^__version__ = "(.*)"$', text, re.MULTILINE)[0]  # type: ignore[no-any-return]


def build_wheel(source: Path, out: Path) -> Path:
    arguments = ["wheel", "-q", "--disable-pip-version-check", "--no-deps", "--no-build-isolation"]
    with tempfile.TemporaryDirectory() as made:
        subprocess.run([sys.executable, "-m", "pip", *arguments, "-w", made, str(source)], check=True)
        (wheel,) = Path(made).glob("*.whl")
        return Path(shutil.copyfile(wheel, out / wheel.name))


def stage_files(stage: Path, source: Path, wheel: Path, version: str, arch: str) -> None:
    """Generate the files of a package that are not copied from the repository."""
    stage.mkdir()
    base = wheels.parse_pins((REQUIREMENTS / "base.txt").read_text())
    (pip,) = (p for p in wheels.parse_pins((REQUIREMENTS / "packages.txt").read_text()) if p.name == "pip")
    wheelhouse.wheelhouse(wheel, base, pip, arch, WORK, stage / "wheelhouse")
    (stage / "yrnode.1.gz").write_bytes(gzip.compress(run_generator(source, "manual.py"), mtime=0))
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "-q", "-d", stage / "manual"], cwd=ROOT, check=True)
    for shell in ("bash", "zsh"):
        (stage / f"completion.{shell}").write_bytes(run_generator(source, "completions.py", shell))
    (stage / "setup").write_text(script("setup", "setup", version))
    for kind, slots in SLOTS.items():
        for slot in slots:
            (stage / f"{kind}-{slot}").write_text(script(kind, slot, version))
    for file in stage.rglob("*"):
        file.chmod(0o755 if file.is_dir() else 0o644)
        # nfpm keeps the modification times of files in a `tree` entry.
        os.utime(file, (epoch(), epoch()))


def run_generator(source: Path, *arguments: str) -> bytes:
    tool, *rest = arguments
    env = {**os.environ, "PYTHONPATH": str(source), "PYTHONDONTWRITEBYTECODE": "1"}
    return subprocess.run([sys.executable, TOOLS / tool, *rest], env=env, check=True, capture_output=True).stdout


def script(kind: str, slot: str, version: str) -> str:
    """Build a self-contained maintainer script. Some of them run while the package's files are not installed."""
    head = f"#!/bin/sh\nslot={slot}\nversion={version}\npythons='{' '.join(wheels.PYTHONS)}'\n"
    return head + (SCRIPTS / "common.sh").read_text() + (SCRIPTS / f"{kind}.sh").read_text()


def archive(directory: Path, target: Path) -> Path:
    def normalize_entry(info: tarfile.TarInfo) -> tarfile.TarInfo:
        info.uid = info.gid = 0
        info.uname = info.gname = "root"
        info.mtime = int(os.environ["SOURCE_DATE_EPOCH"])
        return info

    with tarfile.open(target, "w", format=tarfile.GNU_FORMAT) as tar:
        for file in sorted(directory.iterdir()):
            tar.add(file, f"{target.stem}/{file.name}", filter=normalize_entry)
    return target


def package(kind: str, stage: Path, version: str, arch: str, out: Path) -> Path:
    machine = arch if kind == "deb" else wheelhouse.MACHINES[arch]
    target = out / (f"yrnode_{version}-1_{machine}.deb" if kind == "deb" else f"yrnode-{version}-1.{machine}.rpm")
    nfpm = Path(sys.executable).with_name("nfpm")
    # nfpm does not expand variables in the paths of scripts.
    config = stage / "nfpm.yaml"
    text = Template((ROOT / "packaging/nfpm.yaml").read_text())
    config.write_text(text.substitute(STAGE=stage, VERSION=version, ARCH=arch))
    arguments = ["pkg", "--config", str(config), "--packager", kind, "--target", str(target)]
    done = subprocess.run([nfpm, *arguments], cwd=ROOT, check=False, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"nfpm: {done.stdout}{done.stderr}")
    return target


if __name__ == "__main__":
    main()
