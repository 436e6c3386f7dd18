"""Collect the wheels that packaging/requirements pins, for each supported Python version."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

from yrnode.deploy.ssh.wheels import (
    PYTHONS,
    Pin,
    Platform,
    download_wheels,
    hash_file,
    read_requirements,
    select_wheels,
)

MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}


def wheelhouse(own: Path, base: list[Pin], pip: Pin, arch: str, cache: Path, where: Path) -> None:
    """Fill `where` with the wheels of yrnode, its dependencies and pip, and a requirements.txt with their hashes."""
    where.mkdir(parents=True)
    wheels = {own}
    for python in PYTHONS:
        platform = Platform(python, MACHINES[arch])
        directory = download_wheels([*base, pip], platform, cache)
        wheels.update(select_wheels([*read_requirements(own), "pip"], [*base, pip], platform, directory))
    hashes = {hash_file(Path(shutil.copyfile(wheel, where / wheel.name))) for wheel in wheels}
    pins = [Pin("yrnode", own.name.split("-")[1], "", (hash_file(own),))]
    pins += (replace(pin, hashes=tuple(sorted(hashes.intersection(pin.hashes)))) for pin in base)
    (where / "requirements.txt").write_text("".join(pin.line for pin in pins if pin.hashes))
