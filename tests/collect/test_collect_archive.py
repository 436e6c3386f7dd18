"""The archive is complete or missing, names what could not be read, and is limited in size and time."""

from __future__ import annotations

import errno
import json
import os
import stat
import tarfile
import threading
from pathlib import Path

import pytest

from tests.support.waiting import scale
from yrnode.collect import archive, collector
from yrnode.collect.archive import create_archive
from yrnode.collect.collector import (
    MANIFEST,
    Entry,
    Source,
    SourceUnavailable,
    collect_sources,
    read_command,
    read_tail,
)
from yrnode.model.errors import UsageError
from yrnode.model.redaction import Redactor


def read_archive(path: Path) -> dict[str, bytes]:
    with tarfile.open(path) as tar:
        names = tar.getnames()
        assert all(name.startswith(f"{path.name.removesuffix('.tar.gz')}/") for name in names)
        return {name.partition("/")[2]: tar.extractfile(name).read() for name in names}  # type: ignore[union-attr]


def collect(
    path: Path, sources: dict[str, Source], timeout_s: float = 20.0
) -> tuple[dict[str, Entry], dict[str, bytes]]:
    with create_archive(path) as add_file:
        redact = Redactor(["hush-hush"])
        entries = collect_sources(add_file, sources, lambda _, text: redact(text), {"node": "n0"}, timeout_s)
    return {entry.name: entry for entry in entries}, read_archive(path)


@pytest.fixture(params=["hard links", "no hard links"], autouse=True)
def file_system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "no hard links":

        def link(*_: object) -> None:
            raise OSError(errno.EPERM, "Operation not permitted")

        monkeypatch.setattr(archive.os, "link", link)
    return str(request.param)


def test_it_has_its_name_only_when_it_is_complete(tmp_path: Path) -> None:
    path = tmp_path / "a.tar.gz"
    old = os.umask(0)
    try:
        with create_archive(path) as add_file:
            add_file("x", b"1")
            assert not path.exists()
    finally:
        os.umask(old)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert read_archive(path) == {"x": b"1"}
    assert os.listdir(tmp_path) == ["a.tar.gz"]


def test_an_interrupted_archive_leaves_no_file(tmp_path: Path) -> None:
    def interrupt() -> None:
        with create_archive(tmp_path / "a.tar.gz") as add_file:
            add_file("x", b"1")
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupt()
    assert os.listdir(tmp_path) == []


def test_ctrl_c_during_its_creation_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_open = os.open

    def open_and_interrupt(*args):
        os.close(real_open(*args))
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", open_and_interrupt)
        with pytest.raises(KeyboardInterrupt), create_archive(tmp_path / "a.tar.gz"):
            pass
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(
    "name", ["nowhere/a.tar.gz", "file/a.tar.gz", "a" * 245 + ".tar.gz"], ids=lambda name: name[:8]
)
def test_a_place_that_cannot_be_written(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="cannot be written"), create_archive(tmp_path / name):
        pass


def test_no_file_is_overwritten(tmp_path: Path, file_system: str) -> None:
    path = tmp_path / "a.tar.gz"
    path.write_text("mine")
    with pytest.raises(UsageError, match="exists"), create_archive(path):
        pass
    if file_system == "hard links":
        path.unlink()
        with pytest.raises(UsageError, match="another program"), create_archive(path):
            path.write_text("mine")
    assert path.read_text() == "mine"
    assert os.listdir(tmp_path) == ["a.tar.gz"]


def create_failing_source(error: Exception) -> Source:
    def read() -> bytes:
        raise error

    return read


def test_a_missing_source_is_named_and_affects_no_other(tmp_path: Path) -> None:
    entries, files = collect(
        tmp_path / "a.tar.gz",
        {
            "good": lambda: b"token: hush-hush\n\xff",
            "gone": (tmp_path / "gone").read_bytes,
            "none": create_failing_source(SourceUnavailable("not here, with hush-hush")),
            "broken": create_failing_source(ValueError("internal error")),
            "empty": lambda: b"",
        },
    )
    assert set(files) == {"good", MANIFEST}
    assert files["good"] == "token: ***\n�".encode()
    errors = {name: entry.error for name, entry in entries.items()}
    assert errors["gone"].endswith("gone: No such file or directory")
    assert errors["none"] == "not here, with ***"
    assert errors["broken"] == "ValueError: internal error"
    assert errors["empty"] == "empty"
    manifest = json.loads(files[MANIFEST])
    assert manifest["node"] == "n0"
    assert {entry["name"]: entry["error"] for entry in manifest["files"]} == errors
    assert b"hush" not in b"".join(files.values())


def test_a_source_that_hangs_is_left_out(tmp_path: Path) -> None:
    released = threading.Event()
    sources: dict[str, Source] = {f"good{i}": lambda: b"x" for i in range(20)}
    try:
        entries, files = collect(
            tmp_path / "a.tar.gz", {"hanging": lambda: b"x" if released.wait(scale(60)) else b"", **sources}, 1.0
        )
    finally:
        released.set()
    assert [name for name, entry in entries.items() if entry.error] == ["hanging"]
    assert len(files) == 21


def test_the_total_size_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collector, "MAX_TOTAL_BYTES", 250)
    entries, files = collect(tmp_path / "a.tar.gz", {f"f{i}": lambda: b"x" * 100 for i in range(5)})
    assert len(files) == 3
    assert sum("skipped" in entry.error for entry in entries.values()) == 3


def test_the_tail_of_rotated_files(tmp_path: Path) -> None:
    old, new, gone = tmp_path / "x.log.1", tmp_path / "x.log", tmp_path / "x.log.2"
    old.write_text("".join(f"old {i}\n" for i in range(1000)))
    new.write_text("new 0\nnew 1\n")
    assert read_tail([gone, old, new], 10**6) == old.read_bytes() + new.read_bytes()
    data = read_tail([old, new], 100)
    assert data.endswith(b"old 999\nnew 0\nnew 1\n")
    first, second, *_ = data.splitlines()
    assert first.startswith(b"---")
    assert second.startswith(b"old 9"), "no incomplete line"
    assert len(data) <= 100 + len(first) + 1
    with pytest.raises(SourceUnavailable, match="not found"):
        read_tail([gone], 100)
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(OSError, match="not a regular file"):
        read_tail([tmp_path / "pipe"], 100)
    (tmp_path / "link").symlink_to(new)
    with pytest.raises(OSError, match="symbolic links"):
        read_tail([tmp_path / "link"], 100)


def test_the_output_of_a_command() -> None:
    assert read_command(["sh", "-c", "echo yes"]) == b"yes\n"
    assert read_command(["sh", "-c", "echo no; exit 1"]) == b"no\n"


@pytest.mark.parametrize(
    ("argv", "error"),
    [
        (["yrnode-is-not-a-program"], "yrnode-is-not-a-program: No such file"),
        (["sh", "-c", "echo it broke >&2; exit 3"], "it broke"),
        (["sh", "-c", "exit 0"], "no output"),
        (["sleep", "60"], "within 0.5 s"),
    ],
)
def test_a_command_without_output(argv: list[str], error: str) -> None:
    with pytest.raises(SourceUnavailable, match=error):
        read_command(argv, 0.5)
