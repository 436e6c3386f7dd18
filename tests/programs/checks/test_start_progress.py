"""A bar that advances and weights that are read are progress, but work that only repeats is not."""

import mmap
import os

import pytest

from yrnode.process.process_table import read_process
from yrnode.programs.vllm.checks.start_progress import BarProgress, ReadProgress, StartProgress

MIB = 1024**2


def shards(done, total=2, process="Worker_DP0", at=0):
    return f"({process} pid=7) 10:{at:02} Loading checkpoint shards: {done / total:4.0%} Completed | {done}/{total}\n"


BARS = {
    "it advances": ([shards(0), shards(1), shards(2)], "+++"),
    "within one percent": ([shards(1, 900), shards(2, 900)], "++"),
    "it repeats one value": ([shards(1, at=n) for n in range(3)], "+--"),
    "it starts over before its end": ([shards(n % 2, at=n) for n in range(5)], "++---"),
    "a draft model is a second pass, and no third follows": ([shards(n % 3) for n in range(9)], "++++++---"),
    "another engine is behind": ([shards(1, 4), shards(3, 4), shards(1, 4, "Worker_DP1")], "+++"),
    "the format of tqdm": (["Capturing:  10%|█  | 1/10 [00:01]\r", "Capturing:  20%|██ | 2/10 [00:02]\r"], "++"),
    "a download": (["a.bin:  5%|   | 1.2G/24.0G [00:01]", "a.bin:  9%|   | 2.2G/24.0G [00:02]"], "++"),
    "other lines": (["Waiting for 1/2 engines, 5 s", "Waiting for 1/2 engines, 10 s", "KV cache usage: 3%"], "---"),
}


@pytest.mark.parametrize(("outputs", "expected"), BARS.values(), ids=BARS)
def test_which_states_of_a_bar_are_progress(outputs, expected):
    bars = BarProgress()
    assert "".join("-+"[bars.detect_advance(output)] for output in outputs) == expected


def test_a_bar_without_line_breaks_is_read(tmp_path):
    log = tmp_path / "log"
    log.write_text("--- yrnode: rank instance i1 generation 1\n\rLoad:  10%|█ | 1/10\rLoad:  20%|█ | 2/10")
    progress = StartProgress(log, "i1", tmp_path)
    assert [progress.detect_advance([], ()) for _ in range(2)] == [True, False]


def follow(model, work, count, *, is_engine):
    """Return after which of the calls of `work` this process has made progress."""
    reads = ReadProgress(model)
    process = read_process(os.getpid())
    marks = ""
    for step in range(-1, count):
        if step >= 0:
            work(step)
        marks += "-+"[reads.detect_advance([process], [process.pid] if is_engine else [])]
    return marks[1:]


@pytest.mark.parametrize(
    ("name", "is_open", "is_engine", "expected"),
    [
        ("a.safetensors", True, False, "++--"),
        ("a.safetensors", False, True, "++--"),
        ("a.safetensors", False, False, "----"),
        ("a.txt", True, True, "----"),
    ],
)
def test_weights_count_for_two_passes(tmp_path, name, is_open, is_engine, expected):
    path = tmp_path / name
    path.write_bytes(bytes(8 * MIB))
    with open(path if is_open else os.devnull, "rb"):
        assert follow(tmp_path, lambda _: path.read_bytes(), 4, is_engine=is_engine) == expected


def test_mapped_weights_count(tmp_path):
    path = tmp_path / "a.safetensors"
    path.write_bytes(bytes(24 * MIB))
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as weights:
        assert follow(tmp_path, lambda n: weights[8 * n * MIB : 8 * (n + 1) * MIB], 3, is_engine=False) == "+++"


def test_polling_beside_open_weights_is_no_progress(tmp_path):
    (tmp_path / "a.safetensors").write_bytes(bytes(8 * MIB))
    (tmp_path / "flag").write_bytes(bytes(1000))

    def poll(_):
        for _ in range(500):
            (tmp_path / "flag").read_bytes()

    assert follow(tmp_path, poll, 3, is_engine=True)[1:] == "--"
