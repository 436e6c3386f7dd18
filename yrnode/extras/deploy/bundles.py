"""What is copied to a host: this yrnode with its dependencies, and the programs that the operator names."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.metadata
import io
import os
import threading
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from yrnode import __version__
from yrnode.config.paths import INSTALL_DIR
from yrnode.extras.deploy import wheels
from yrnode.extras.deploy.wheels import Platform
from yrnode.model.errors import CommandFailed
from yrnode.shipped import PACKAGE, SHIPPED, find_shipped

YRNODE = "yrnode"


@dataclass(frozen=True)
class Bundle:
    """`files`: zip archives for a Python environment whose program is `entry`. Without `entry`, one executable."""

    name: str
    files: tuple[bytes, ...]
    entry: importlib.metadata.EntryPoint | None = None

    @cached_property
    def digest(self) -> str:
        return hashlib.sha256(b"".join(self.files)).hexdigest()


class Bundles:
    """Builds them once for each platform. `programs`: by name, an executable or a directory of wheels."""

    def __init__(self, packages: Path | None, programs: Mapping[str, Path]) -> None:
        self._packages = packages
        self._programs = programs
        self._lock = threading.Lock()
        self._results: dict[Platform, list[Bundle] | CommandFailed] = {}

    @cached_property
    def without_programs(self) -> Bundles:
        return Bundles(self._packages, {}) if self._programs else self

    def build(self, platform: Platform) -> list[Bundle]:
        with self._lock:
            if platform not in self._results:
                try:
                    programs = (_build_program(name, path, platform) for name, path in self._programs.items())
                    self._results[platform] = [self._build_yrnode(platform), *programs]
                except CommandFailed as e:
                    self._results[platform] = e
        if isinstance(result := self._results[platform], CommandFailed):
            raise result
        return result

    def _build_yrnode(self, platform: Platform) -> Bundle:
        required = importlib.metadata.requires(YRNODE) or []
        dependencies = map(Path.read_bytes, self._find_wheels(required, platform))
        entry = importlib.metadata.EntryPoint(YRNODE, "yrnode.cli.main:main", "console_scripts")
        return Bundle(YRNODE, (_pack_own_files(required), *dependencies), entry)

    def _find_wheels(self, required: list[str], platform: Platform) -> list[Path]:
        pins = wheels.parse_pins(find_shipped("packaging/requirements/base.txt").read_text())
        if self._packages:
            return wheels.select_wheels(required, pins, platform, self._packages)
        # The .deb and the .rpm have those of this machine's architecture.
        with contextlib.suppress(CommandFailed):
            return wheels.select_wheels(required, pins, platform, INSTALL_DIR / "wheelhouse")
        cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / YRNODE
        try:
            return wheels.select_wheels(required, pins, platform, wheels.download_wheels(pins, platform, cache))
        except CommandFailed as e:
            advice = "unpack the wheelhouse of make packages, and name the directory of its wheels with --packages"
            raise CommandFailed(f"{e}; {advice}") from None


def _build_program(name: str, path: Path, platform: Platform) -> Bundle:
    if not path.is_dir():
        return Bundle(name, (path.read_bytes(),))
    try:
        found = wheels.select_wheels([name], None, platform, path)
    except CommandFailed as e:
        raise CommandFailed(f"{e}; to get them: {format_download_command(name, platform)}") from None
    for wheel in found:
        for entry in wheels.read_distribution(wheel).entry_points.select(group="console_scripts", name=name):
            return Bundle(name, tuple(map(Path.read_bytes, found)), entry)
    raise CommandFailed(f"no wheel in {path} has the program {name}")


def format_download_command(name: str, platform: Platform) -> str:
    systems = " ".join(f"--platform {glibc}_{platform.machine}" for glibc in ("manylinux2014", "manylinux_2_28"))
    # pip chooses the dependencies for its own Python.
    names = f"{name} async-timeout exceptiongroup" if platform.python == "3.10" else name
    return f"pip download -d DIR --only-binary :all: --python-version {platform.python} {systems} {names}"


def _pack_own_files(required: list[str]) -> bytes:
    """The same bytes from a checkout, a wheel and a host, so that another operator's machine upgrades no node."""
    files = dict(_read_tree(PACKAGE, YRNODE))
    for source, inside in SHIPPED.items():
        files.update(_read_tree(find_shipped(source), f"{YRNODE}/{inside}"))
    metadata = ["Metadata-Version: 2.1", f"Name: {YRNODE}", f"Version: {__version__}"]
    metadata += (f"Requires-Dist: {line}" for line in sorted(required))
    files[f"{YRNODE}-{__version__}.dist-info/METADATA"] = "\n".join(metadata).encode()
    with zipfile.ZipFile(packed := io.BytesIO(), "w") as archive:
        for name in sorted(files):
            archive.writestr(zipfile.ZipInfo(name), files[name])
    return packed.getvalue()


def _read_tree(top: Path, name: str) -> Iterator[tuple[str, bytes]]:
    for file in top.rglob("*") if top.is_dir() else [top]:
        if file.is_file() and "__pycache__" not in file.parts:
            yield str(name / file.relative_to(top)), file.read_bytes()
