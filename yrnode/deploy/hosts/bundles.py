"""What is copied to a host: this yrnode with its dependencies, the datasystem, and the operator's programs."""

from __future__ import annotations

import contextlib
import hashlib
import importlib.metadata
import io
import os
import threading
import zipfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from packaging.utils import parse_wheel_filename

from yrnode import __version__
from yrnode.config.deploy import DSCLI
from yrnode.config.paths import INSTALL_DIR
from yrnode.deploy.ssh import wheels
from yrnode.deploy.ssh.wheels import Platform
from yrnode.model.errors import CommandFailed
from yrnode.util.shipped import PACKAGE, SHIPPED, find_shipped

YRNODE = "yrnode"
DATASYSTEM = "openyuanrong-datasystem"
_DATASYSTEM_GLIBC = 34
"""The minor version of glibc that most of the datasystem's locked wheels need."""


@dataclass(frozen=True)
class Bundle:
    """A program in the form in which it is copied to a host.

    With `entry`, `files` are zip archives for a Python environment whose script is `entry`. Without it, `files` has
    one executable.
    """

    name: str
    files: tuple[bytes, ...]
    entry: importlib.metadata.EntryPoint | None = None

    @cached_property
    def digest(self) -> str:
        return hashlib.sha256(b"".join(self.files)).hexdigest()


class Bundles:
    """Builds the bundles of yrnode and of the operator's programs, once for each platform.

    `programs` maps a program's name to an executable or a directory of wheels.
    """

    def __init__(self, packages: Path | None, programs: Mapping[str, Path]) -> None:
        self._packages = packages
        self.programs = programs
        self._lock = threading.Lock()
        self._results: dict[tuple[str, Platform], Bundle | CommandFailed] = {}

    def build_yrnode(self, platform: Platform) -> Bundle:
        return self._build_once(YRNODE, platform, self._build_yrnode)

    def build_programs(self, platform: Platform) -> list[Bundle]:
        """Build the operator's programs that run with yrnode's Python, or with none."""
        named = ((name, path) for name, path in self.programs.items() if name != DSCLI)
        return [self._build_once(name, platform, partial(_build_program, name, path)) for name, path in named]

    def build_datasystem(self, platform: Platform) -> Bundle:
        """Build the datasystem's bundle. `platform` is that of the ranks, which import the client from it."""
        return self._build_once(DSCLI, platform, self._build_datasystem)

    def _build_once(self, name: str, platform: Platform, build: Callable[[Platform], Bundle]) -> Bundle:
        with self._lock:
            if (name, platform) not in self._results:
                try:
                    self._results[name, platform] = build(platform)
                except CommandFailed as e:
                    self._results[name, platform] = e
        if isinstance(result := self._results[name, platform], CommandFailed):
            raise result
        return result

    def _build_datasystem(self, platform: Platform) -> Bundle:
        """Bundle only the datasystem's own wheel, because its dependencies would hide packages of the ranks."""
        given = self.programs.get(DSCLI)
        wheel = _select_given_datasystem(given, platform) if given else self._find_locked_datasystem(platform)
        return _bundle_wheels(DSCLI, [wheel])

    def _find_locked_datasystem(self, platform: Platform) -> Path:
        pins = wheels.parse_pins(find_shipped("packaging/requirements/local.txt").read_text())
        pin = next(pin for pin in pins if pin.name == DATASYSTEM)
        own_wheel = f"specify your own wheel in deploy.programs.{DSCLI}"
        if not platform.matches(pin.marker):
            raise CommandFailed(f"datasystem {pin.version} has no wheel for {platform}; {own_wheel}")
        try:
            directory = self._packages or wheels.download_wheels([pin], platform, _get_cache_dir() / DATASYSTEM)
            return wheels.select_wheels([DATASYSTEM], [pin], platform, directory)[0]
        except CommandFailed as e:
            if platform.glibc < _DATASYSTEM_GLIBC:
                raise CommandFailed(f"{e}; glibc 2.{platform.glibc} may be too old for it, so {own_wheel}") from None
            systems = (f"--platform manylinux_2_{minor}_{platform.machine}" for minor in (28, _DATASYSTEM_GLIBC))
            options = f"--no-deps --python-version {platform.python} {' '.join(systems)}"
            command = f"pip download {options} {DATASYSTEM}=={pin.version}"
            place = "put it there" if self._packages else f"pass --program {DSCLI}=FILE"
            raise CommandFailed(f"{e}; get the wheel with {command}, and {place}") from None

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
        cache = _get_cache_dir()
        try:
            return wheels.select_wheels(required, pins, platform, wheels.download_wheels(pins, platform, cache))
        except CommandFailed as e:
            advice = "unpack the wheelhouse of make packages, and pass its wheel directory with --packages"
            raise CommandFailed(f"{e}; {advice}") from None


def _get_cache_dir() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / YRNODE


def _select_given_datasystem(path: Path, platform: Platform) -> Path:
    """Return the newest datasystem wheel for the platform. `path` is a wheel, or a directory of wheels."""
    usable = filter(platform.can_run, path.glob("*.whl") if path.is_dir() else [path])
    found = [wheel for wheel in usable if parse_wheel_filename(wheel.name)[0] == DATASYSTEM]
    if not found:
        needed = f"{DATASYSTEM} for the ranks' {platform} with glibc 2.{platform.glibc}"
        raise CommandFailed(f"{path}: {DSCLI} needs a wheel of {needed}, under its original file name")
    return max(found, key=lambda wheel: parse_wheel_filename(wheel.name)[1])


def _build_program(name: str, path: Path, platform: Platform) -> Bundle:
    if not path.is_dir():
        return Bundle(name, (path.read_bytes(),))
    try:
        found = wheels.select_wheels([name], None, platform, path)
    except CommandFailed as e:
        raise CommandFailed(f"{e}; to get them: {format_download_command(name, platform)}") from None
    return _bundle_wheels(name, found)


def _bundle_wheels(name: str, found: list[Path]) -> Bundle:
    for wheel in found:
        for entry in wheels.read_distribution(wheel).entry_points.select(group="console_scripts", name=name):
            return Bundle(name, tuple(map(Path.read_bytes, found)), entry)
    raise CommandFailed(f"no wheel in {found[0].parent} has the program {name}")


def format_download_command(name: str, platform: Platform) -> str:
    systems = " ".join(f"--platform {glibc}_{platform.machine}" for glibc in ("manylinux2014", "manylinux_2_28"))
    # pip chooses the dependencies for its own Python.
    names = f"{name} async-timeout exceptiongroup" if platform.python == "3.10" else name
    return f"pip download -d DIR --only-binary :all: --python-version {platform.python} {systems} {names}"


def _pack_own_files(required: list[str]) -> bytes:
    """Pack the running yrnode into a zip archive.

    The bytes are the same from a checkout, a wheel and a host, so that another operator's machine upgrades no node.
    """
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
