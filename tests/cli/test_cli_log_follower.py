"""Following a log returns every line once, also while it is rotated, truncated or replaced."""

import os
import threading
from pathlib import Path

import pytest

from yrnode.cli.log_follower import LogFollower
from yrnode.process import log_rotation as rotation
from yrnode.process.log_rotation import rotate_log


@pytest.fixture
def log(tmp_path):
    path = tmp_path / "etcd.log"
    path.write_bytes(b"before\n")
    return path


@pytest.fixture
def follower(log):
    return LogFollower(log)


def write(path, text):
    with path.open("ab") as f:
        f.write(text)


def rotate(path, keep=3):
    """Rotate the log at its present size."""
    rotate_log(path, path.stat().st_size, keep)


def read_all(follower):
    found = []
    while lines := follower.read_lines():
        found += lines
    return b"|".join(found).decode()


def test_only_new_and_complete_lines_are_returned(log, follower):
    assert follower.end == 7
    assert read_all(follower) == ""
    write(log, b"one\ntw")
    assert read_all(follower) == "one"
    write(log, b"o\n")
    assert read_all(follower) == "two"


def test_lines_written_before_a_rotation_are_read_from_the_copy(log, follower):
    write(log, b"one\nhalf ")
    assert read_all(follower) == "one"
    write(log, b"a line\ntwo\nthr")
    rotate(log)
    write(log, b"ee\nfour\n")
    assert read_all(follower) == "half a line|two|three|four"
    write(log, b"five\n")
    assert read_all(follower) == "five"


def test_a_rotation_right_after_the_start(log, follower):
    write(log, b"one\n")
    rotate(log)
    assert read_all(follower) == "one"


def test_several_rotations_between_two_reads(log, follower):
    write(log, b"one\n")
    assert read_all(follower) == "one"
    for i in range(3):
        write(log, b"round %d\n" % i)
        rotate(log)
    write(log, b"after\n")
    assert read_all(follower) == "round 0|round 1|round 2|after"
    write(log, b"last\n")
    rotate(log)
    assert read_all(follower) == "last"


def test_if_the_last_known_copy_is_gone_all_remaining_ones_are_read(log, follower):
    rotate(log)
    for i in range(6):
        write(log, b"round %d\n" % i)
        rotate(log)
    assert read_all(follower).split("|")[-3:] == ["round 3", "round 4", "round 5"]


def test_a_rotated_file_that_is_longer_than_before(log, follower):
    write(log, b"one\n")
    rotate(log)
    write(log, b"and far more than there was before\n")
    assert read_all(follower) == "one|and far more than there was before"


def test_a_read_between_the_copy_and_the_truncation(log, follower, monkeypatch):
    write(log, b"one\n")
    seen = []
    real = os.ftruncate

    def ftruncate(fd, size):
        write(log, b"two\n")
        seen.append(read_all(follower))
        real(fd, size)

    monkeypatch.setattr(rotation.os, "ftruncate", ftruncate)
    rotate(log)
    assert (log.stat().st_size, seen) == (0, ["one|two"])
    write(log, b"three\n")
    assert read_all(follower) == "three"


def test_a_copy_without_the_beginning_of_the_file(log, follower):
    lines = [b"line %05d\n" % i for i in range(2000)]
    write(log, b"".join(lines[:1500]))
    assert read_all(follower).endswith("line 01499")
    write(log, b"".join(lines[1500:]))
    rotate_log(log, 5500)
    assert log.with_name("etcd.log.1").stat().st_size <= 11_000
    assert read_all(follower).split("|") == [line.decode().strip() for line in lines[1500:]]


def test_a_copy_that_begins_after_the_last_read(log, follower):
    write(log, b"".join(b"line %05d\n" % i for i in range(2000)))
    rotate_log(log, 1000)
    found = read_all(follower).split("|")
    assert found[0] == "line 01819"
    assert found[-1] == "line 01999"


def test_a_truncated_file_without_a_copy(log, follower):
    write(log, b"one\nha")
    assert read_all(follower) == "one"
    os.truncate(log, 0)
    # A copy may still follow.
    assert read_all(follower) == ""
    write(log, b"x\n")
    assert read_all(follower) == "ha|x"


def test_a_copy_that_is_created_after_the_truncation(log, follower):
    write(log, b"one\n")
    whole = log.read_bytes()
    os.truncate(log, 0)
    assert read_all(follower) == ""
    log.with_name("etcd.log.1").write_bytes(b"--- dropped\n" + whole)
    assert read_all(follower) == "one"


def test_a_renamed_file_is_read_to_its_end_before_the_next(log, follower):
    write(log, b"one\n")
    assert read_all(follower) == "one"
    older = log.rename(log.with_name("etcd.log.1"))
    write(older, b"two\nha")
    write(log, b"three\n")
    assert read_all(follower) == "two"
    write(older, b"lf\nunended")
    follower.switch_files([older, log])
    assert read_all(follower) == "half|unended|three"
    follower.switch_files([older, log])
    assert read_all(follower) == ""
    write(log, b"four\n")
    rotate(log)
    assert read_all(follower) == "four"


def test_several_new_files_are_read_and_removed_ones_ignored(log, follower):
    second, third = log.with_name("b.log"), log.with_name("c.log")
    second.write_bytes(b"b\n")
    third.write_bytes(b"c\n")
    follower.switch_files([log, second, third, log.with_name("never")])
    assert read_all(follower) == "b|c"
    third.unlink()
    follower.switch_files([log, second])
    assert read_all(follower) == "b"
    follower.switch_files([])
    assert read_all(follower) == ""


LINES = 1000


def test_every_line_once_while_it_is_written_and_rotated(tmp_path: Path) -> None:
    """A writer that appends, as a component does, and real rotations at any time."""
    log = tmp_path / "etcd.log"
    log.touch()
    follower = LogFollower(log)
    done = threading.Event()
    # Rotation itself loses lines that are written between its copy and the truncation.
    turn = threading.Lock()

    def write_all():
        with log.open("ab", buffering=0) as f:
            for i in range(LINES):
                with turn:
                    f.write(b"line %d" % i)
                    if i % 100 == 0:
                        rotate(log, keep=1000)
                    f.write(b"\n")
        done.set()

    writer = threading.Thread(target=write_all)
    writer.start()
    found = []
    while True:
        over = done.is_set()
        found += follower.read_lines()
        if over and not (more := follower.read_lines()):
            break
        found += more if over else []
    writer.join()
    assert [line.decode() for line in found] == [f"line {i}" for i in range(LINES)]
