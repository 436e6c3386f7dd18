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
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

from packaging.utils import parse_wheel_filename
from packaging.version import Version

from yrnode import __version__
from yrnode.config.deploy import DSCLI
from yrnode.config.paths import INSTALL_DIR
from yrnode.deploy.ssh import wheels
from yrnode.deploy.ssh.wheels import Pin, Platform
from yrnode.injected.cache_plugin.bridge import SDK_DISTRIBUTION
from yrnode.model.errors import CommandFailed
from yrnode.util.shipped import PACKAGE, SHIPPED, find_shipped

YRNODE = "yrnode"
_LATEST_GLIBC = 35
"""The minor version of glibc that the wheels of the latest locked datasystem need."""
_EARLIER_GLIBC = 34
_EARLIER_PYTHONS = ("3.10", "3.11", "3.12")
"""The earlier locked datasystem has wheels for these, although the lock names it only where the latest has none."""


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

    def build_datasystem(self, platform: Platform, release: str) -> Bundle:
        """Build the datasystem's bundle. `platform` is that of the ranks, which import the client from it."""
        return self._build_once(f"{DSCLI} {release}", platform, partial(self._build_datasystem, release))

    def list_given_datasystems(self, platform: Platform) -> tuple[str, ...]:
        """Return the releases of the operator's wheels, newest first. Raises CommandFailed if none of them fits."""
        return tuple(self._find_given_datasystems(platform))

    def list_locked_datasystems(self, platform: Platform) -> tuple[str, ...]:
        """Return the locked releases for the platform, newest first. Offline, those count that are at hand."""
        pins = _list_datasystem_pins(platform)
        at_hand = []
        for pin in pins if self._packages else ():
            with contextlib.suppress(CommandFailed):
                self._find_locked_datasystem(platform, pin.version)
                at_hand.append(pin)
        return tuple(pin.version for pin in at_hand or pins)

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

    def _build_datasystem(self, release: str, platform: Platform) -> Bundle:
        """Bundle only the datasystem's own wheel, because its dependencies would hide packages of the ranks."""
        given = self._find_given_datasystems(platform).get(release)
        return _bundle_wheels(DSCLI, [given or self._find_locked_datasystem(platform, release)])

    def _find_given_datasystems(self, platform: Platform) -> dict[str, Path]:
        if (path := self.programs.get(DSCLI)) is None:
            return {}
        usable = filter(platform.can_run, path.glob("*.whl") if path.is_dir() else [path])
        named = sorted((*parse_wheel_filename(wheel.name)[:2], wheel) for wheel in usable)
        if found := {str(version): wheel for name, version, wheel in reversed(named) if name == SDK_DISTRIBUTION}:
            return found
        needed = f"{SDK_DISTRIBUTION} for the ranks' {platform} with glibc 2.{platform.glibc}"
        raise CommandFailed(f"{path}: {DSCLI} needs a wheel of {needed}, under its original file name")

    def _find_locked_datasystem(self, platform: Platform, release: str) -> Path:
        pins = _list_datasystem_pins(platform)
        own_wheel = f"specify your own wheel in deploy.programs.{DSCLI}"
        if pins and not release:
            raise CommandFailed("the other hosts' datasystem does not report its release; install the same one here")
        pin = next((pin for pin in pins if pin.version == release), None)
        if pin is None:
            subject = f"datasystem {release}" if release else "the datasystem"
            raise CommandFailed(
                f"yrnode has no wheel of {subject} for {platform} with glibc 2.{platform.glibc}; {own_wheel}"
            )
        try:
            cache = _get_cache_dir() / SDK_DISTRIBUTION / release
            directory = self._packages or wheels.download_wheels([pin], platform, cache)
            return wheels.select_wheels([SDK_DISTRIBUTION], [pin], platform, directory)[0]
        except CommandFailed as e:
            if platform.glibc < _EARLIER_GLIBC:
                raise CommandFailed(f"{e}; glibc 2.{platform.glibc} may be too old for it, so {own_wheel}") from None
            minors = (28, _EARLIER_GLIBC, _LATEST_GLIBC)
            systems = (f"--platform manylinux_2_{minor}_{platform.machine}" for minor in minors)
            options = f"--no-deps --python-version {platform.python} {' '.join(systems)}"
            command = f"pip download {options} {SDK_DISTRIBUTION}=={release}"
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


def _list_datasystem_pins(platform: Platform) -> list[Pin]:
    """Return the locked releases that have a wheel for the platform, newest first and without their markers."""
    pins = wheels.parse_pins(find_shipped("packaging/requirements/local.txt").read_text())
    *earlier, latest = sorted(
        (pin for pin in pins if pin.name == SDK_DISTRIBUTION), key=lambda pin: Version(pin.version)
    )
    fitting = [latest] if platform.matches(latest.marker) and platform.glibc >= _LATEST_GLIBC else []
    fitting += earlier if platform.python in _EARLIER_PYTHONS else []
    return [replace(pin, marker="") for pin in fitting]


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
