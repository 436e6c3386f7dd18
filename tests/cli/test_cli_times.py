"""The forms of `--since` and `--until`, and the lines that `yrnode logs` selects with them."""

import io
import os
from datetime import datetime

import pytest

from yrnode.cli.argument_types import resolve_until
from yrnode.cli.log_period import LogPart, select_period
from yrnode.cli.main import create_parser
from yrnode.util.moments import find_line_time

pytestmark = pytest.mark.usefixtures("beijing_time")


def at(text):
    return datetime.fromisoformat(f"{text}+08:00").timestamp()


NOW = at("2025-01-05 14:05:00")


@pytest.fixture(autouse=True)
def fixed_clock(monkeypatch):
    monkeypatch.setattr("time.time", lambda: NOW)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("14:03", "2025-01-05 14:03"),
        ("9:03:05", "2025-01-05 09:03:05"),
        ("14:06", "2025-01-04 14:06"),
        (" \uff11\uff14\uff1a03 ", "2025-01-05 14:03"),
        ("01-05 21:39:31", "2025-01-05 21:39:31"),
        ("12-31 23:00", "2024-12-31 23:00"),
        ("02-29", "2024-02-29 00:00"),
        ("2025-01-05 02:44:39.409", "2025-01-05 02:44:39.409"),
        ("2025/1/5 2:44", "2025-01-05 02:44"),
        ("2025-01-05T02", "2025-01-05 02:00"),
        ("2025-01-05T02:45:40.500+00:00", "2025-01-05 10:45:40.500"),
        ("2025-01-05t02:45:40.500000000z", "2025-01-05 10:45:40.500"),
        ("2025-01-04T22:00-0530", "2025-01-05 11:30"),
        ("2025-01-05 14:26:00 UTC+9", "2025-01-05 13:26"),
        ("2025-01-05 14:26:00 UTC+10", "2025-01-05 12:26"),
        ("23:00:01 UTC", "2025-01-05 07:00:01"),
        ("20250105T020304Z", "2025-01-05 10:03:04"),
        ("2 min 10 s ago", "2025-01-05 14:02:50"),
    ],
)
def test_every_command_accepts_each_form(text, expected):
    for verb, *words in (["logs", "etcd"], ["events"], ["incidents"], ["requests"], ["availability"]):
        assert create_parser(verb).parse_args([*words, "--since", text]).since == at(expected)


@pytest.mark.parametrize("words", ["--since 01-04 21:39:31", "-n 1 --since=01-04 21:39:31"])
def test_a_pasted_time_is_no_name(words):
    args = create_parser("requests").parse_args(words.split())
    assert (args.since, args.id) == (at("2025-01-04 21:39:31"), None)


@pytest.mark.parametrize(
    ("since", "until", "expected"),
    [
        ("14:00", "14:10", "05 14:10"),
        ("23:50", "00:10", "05 00:10"),
        ("15:00", "16:00", "04 16:00"),
        ("00:00", "23:59", "05 23:59"),
    ],
)
def test_the_end_of_a_period_follows_its_start(since, until, expected):
    args = create_parser("requests").parse_args(["--since", since, "--until", until])
    assert resolve_until(args) == at(f"2025-01-{expected}")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        *((["--since", text], "is not a valid time") for text in ("25:00", "14:3", "02-30", "", "1:00+99", "a\nb")),
        (["--since", "14:00", "--until", "13:00"], "--since is after --until"),
        (["--until", "14:00", "-f"], "either --follow or --until"),
    ],
)
def test_a_bad_period_is_one_line_and_2(run_main, file, words, message):
    code, out, err = run_main("logs", "etcd", *words, "--config", file)
    assert (code, out, message in err, err.count("\n")) == (2, "", True, 1)


@pytest.mark.parametrize(
    "line",
    [
        "(EngineCore pid=7) ERROR 12-31 14:03:05 [a.py:1] at 2020-01-01 00:00:00",
        "INFO 12-31 14:03:05 [a.py:1] x",
        '{"level":"info","ts":"2024-12-31T06:03:05.000Z","caller":"x"}',
        '{"level":"warn","ts":"2024-12-31T15:03:05.000+0900"}',
        "2024-12-31T14:03:05.000000 | E | zmq.cpp:1 | x",
        "2024-12-31 14:03:05 request lost",
        "[ERROR] 2024-12-31-14:03:05 (PID:20, Device:5) x",
        "[rank0]:[E1231 14:03:05.0 a.cpp:1] x",
        "Tue Dec 31 14:03:05 2024: Entering MASTER STATE",
        "7:M 31 Dec 2024 14:03:05.000 * Ready",
    ],
)
def test_the_stamp_of_each_program_is_read(line):
    assert find_line_time(line, NOW) == at("2024-12-31 14:03:05")


@pytest.mark.parametrize("line", ["Error: expired 2020-01-01 00:00:00", " 50%| 1/2 [00:01<00:01]", "13-45 10:00:00"])
def test_other_numbers_are_no_stamp(line):
    assert find_line_time(line, NOW) is None


FILES = {
    "etcd.log.2": ("12:00:01", "INFO 01-05 11:00:00 a\n b\nINFO 01-05 12:00:00 c\n d\n"),
    "etcd.log.1": ("13:00:00", " e\n\x1b[1m(A pid=1)\x1b[0m INFO 01-05 12:30:00 f\n g\rh\nINFO 01-05 13:00:00 i\n"),
    "etcd.log": ("14:00:00", "INFO 01-05 13:10:00 j\n k\n--- yrnode: l\n m\nINFO 01-05 13:30:00 n\n o\n"),
}


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--since 1d", "abcdefghijklmno"),
        ("--since 11:30 --until 12:30", "cdefgh"),
        ("--since 12:00:00.9 --until 12:00:00.9", "cde"),
        ("--until 11:30", "ab"),
        ("--until 13:00 -n 2", "hi"),
        ("--since 12:40 --until 13:15", "ijk"),
        ("--since 13:20", "klmno"),
        ("--since 13:50", "o"),
        ("--since 14:01", ""),
        ("--until 10:00", ""),
    ],
)
def test_logs_shows_a_period_across_rotations(run_main, file, words, expected):
    (file.parent / "log").mkdir()
    for name, (written, text) in FILES.items():
        path = file.parent / "log" / name
        path.write_text(text)
        os.utime(path, (NOW, at(f"2025-01-05 {written}")))
    code, out, _ = run_main("logs", "etcd", *words.split(), "--config", file)
    assert (code, "".join(line[-1] for line in out.splitlines())) == (0, expected)


class CountingFile(io.FileIO):
    bytes_read = 0

    def readinto(self, buffer):
        count = super().readinto(buffer)
        self.bytes_read += count
        return count


@pytest.mark.parametrize("hole", [0, 1 << 36])
def test_a_large_log_is_not_read_through(tmp_path, hole):
    path = tmp_path / "large.log"
    with path.open("wb") as log:
        log.seek(hole)
        for second in range(40_000):
            log.write(f"{datetime.fromtimestamp(NOW + second)} {second}\n{'x' * 300}\n".encode())
    raw = CountingFile(path)
    # The default size of the buffer is 16 times as large since Python 3.14.
    with io.BufferedReader(raw, 8192) as file:
        [part] = select_period([LogPart(file, 0, path.stat().st_size)], NOW + 30_000, NOW + 30_001)
        assert raw.bytes_read < path.stat().st_size / 10
        file.seek(part.begin)
        assert file.read(part.end - part.begin).split()[2::4] == [b"30000", b"30001"]
