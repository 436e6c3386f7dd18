"""Download and select the locked wheels for a platform, which need not be this machine's."""

from __future__ import annotations

import hashlib
import importlib.metadata
import importlib.util
import re
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from packaging import tags
from packaging.markers import Marker
from packaging.requirements import Requirement
from packaging.utils import InvalidWheelFilename, canonicalize_name, parse_wheel_filename

from yrnode.model.errors import CommandFailed

PYTHONS = ("3.10", "3.11", "3.12", "3.13", "3.14", "3.15")
# Wheels for glibc up to 2.28, which run on openEuler 22.03 (2.34) and Ubuntu 22.04 (2.35).
_COMMON_GLIBC = 28
_GLIBC = ("manylinux_2_17", "manylinux2014", "manylinux_2_12", "manylinux_2_5", "manylinux1", "manylinux_2_28")


@dataclass(frozen=True)
class Pin:
    """One locked package of a requirements file.

    `marker` is its environment marker, or empty if it always applies.
    """

    name: str
    version: str
    marker: str
    hashes: tuple[str, ...]

    @property
    def line(self) -> str:
        where = f" ; {self.marker}" if self.marker else ""
        return f"{self.name}=={self.version}{where}" + "".join(f" --hash=sha256:{h}" for h in self.hashes) + "\n"


@dataclass(frozen=True)
class Platform:
    """The Python version and CPU architecture that wheels must fit, such as "3.11" and "aarch64".

    `glibc` is the highest minor version of glibc that a wheel may need.
    """

    python: str
    machine: str
    glibc: int = _COMMON_GLIBC

    def __str__(self) -> str:
        return f"Python {self.python} on {self.machine}"

    @property
    def systems(self) -> list[str]:
        later = (f"manylinux_2_{minor}" for minor in range(_COMMON_GLIBC + 1, self.glibc + 1))
        return [f"{glibc}_{self.machine}" for glibc in (*_GLIBC, *later)]

    def matches(self, marker: Marker | str | None) -> bool:
        values = {
            "python_version": self.python,
            "python_full_version": f"{self.python}.0",
            "implementation_name": "cpython",
            "platform_python_implementation": "CPython",
            "platform_machine": self.machine,
            "platform_system": "Linux",
            "sys_platform": "linux",
            "os_name": "posix",
            "extra": "",
        }
        return not marker or Marker(str(marker)).evaluate(values)

    def can_run(self, wheel: Path) -> bool:
        return self.rate_wheel(wheel) > 0

    def rate_wheel(self, wheel: Path) -> int:
        """Return how well a wheel fits, in pip's order of preference. It is 0 if the wheel cannot run."""
        version = tuple(map(int, self.python.split(".")))
        interpreter = f"cp{self.python.replace('.', '')}"
        supported = [
            *tags.cpython_tags(version, [interpreter], self.systems),
            *tags.compatible_tags(version, interpreter, self.systems),
        ]
        try:
            own = parse_wheel_filename(wheel.name)[3]
        except InvalidWheelFilename:
            return 0
        return next((len(supported) - at for at, tag in enumerate(supported) if tag in own), 0)


def parse_pins(text: str) -> list[Pin]:
    """Parse a requirements file with hashes."""
    found = []
    for line in text.replace("\\\n", " ").splitlines():
        match = re.fullmatch(r"([\w.-]+)==(\S+)(?: ; (.*?))?((?:\s+--hash=sha256:\w+)+)\s*", line)
        if match is None:
            raise ValueError(f"no pin with hashes: {line[:80]}")
        name, version, marker, hashes = match.groups()
        found.append(Pin(canonicalize_name(name), version, marker or "", tuple(re.findall(r"sha256:(\w+)", hashes))))
    return found


def download_wheels(pins: Sequence[Pin], platform: Platform, cache: Path) -> Path:
    """Download the pinned wheels into `cache`, and return their directory. Only the first call needs a network."""
    # pip would evaluate the markers for this machine.
    text = "".join(replace(pin, marker="").line for pin in pins if platform.matches(pin.marker))
    directory = cache / f"{platform.machine}-{platform.python}"
    complete = directory / "requirements.txt"
    if complete.exists() and complete.read_text() == text:
        return directory
    directory.mkdir(parents=True, exist_ok=True)
    requested = directory / "requested.txt"
    requested.write_text(text)
    argv = [sys.executable if importlib.util.find_spec("pip") else "python3", "-I", "-m", "pip", "download", "-q"]
    argv += ["--disable-pip-version-check", "--no-deps", "--require-hashes", "--only-binary=:all:"]
    argv += ["--implementation=cp", f"--python-version={platform.python}", "-d", str(directory), "-r", str(requested)]
    argv += [f"--platform={system}" for system in platform.systems]
    done = subprocess.run(argv, input="", capture_output=True, text=True, check=False)
    if done.returncode:
        reason = done.stderr.strip().rpartition("\n")[2]
        raise CommandFailed(f"pip cannot download the wheels for {platform}: {reason}")
    requested.rename(complete)
    return directory


def select_wheels(
    required: Iterable[str], pins: Sequence[Pin] | None, platform: Platform, directory: Path
) -> list[Path]:
    """Return the wheels in `directory` for these requirements and their dependencies.

    With `pins`, only files with a pinned hash count.
    """
    hashes = {digest for pin in pins or () if platform.matches(pin.marker) for digest in pin.hashes}
    usable = (w for w in directory.glob("*.whl") if platform.can_run(w) and (pins is None or hash_file(w) in hashes))
    # A wheelhouse must give the wheels that a download gives, or the other source would upgrade every node.
    rated = sorted((*parse_wheel_filename(w.name)[:2], platform.rate_wheel(w), w) for w in usable)
    available = {name: wheel for name, _, _, wheel in rated}
    found: dict[str, Path] = {}
    ahead = list(required)
    while ahead:
        requirement = Requirement(ahead.pop())
        name = canonicalize_name(requirement.name)
        if name in found or not platform.matches(requirement.marker):
            continue
        if name not in available:
            raise CommandFailed(
                f"{directory} is missing {'the locked' if pins else 'a'} wheel of {name} for {platform}"
            )
        found[name] = available[name]
        ahead += read_requirements(available[name])
    return sorted(found.values())


def read_distribution(wheel: Path) -> importlib.metadata.Distribution:
    for distribution in importlib.metadata.distributions(path=[str(wheel)]):
        return distribution
    raise CommandFailed(f"{wheel} is damaged")


def read_requirements(wheel: Path) -> list[str]:
    return read_distribution(wheel).requires or []


def hash_file(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()
