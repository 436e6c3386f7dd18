"""Each kind of real vLLM server becomes ready with a real answer, and its frozen engine is noticed.

One node runs all of them. Three small models are downloaded from Hugging Face.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support import vllm
from tests.support.forking_vllm import build_forking_env
from tests.support.revisions import run_command
from tests.support.vllm import READY_S, RealNode, check, member
from tests.support.windows import LEASE

# The ranks take all CPU time while they start.
pytestmark = [pytest.mark.vllm, pytest.mark.timeout(1800), pytest.mark.windows({LEASE: 15})]
DOWNLOAD = """
import sys, huggingface_hub
print(huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=["*.json", "*.txt", "model.safetensors"]))
"""
CLASSIFIER = {"runner": "pooling", "convert": "classify", "load-format": "dummy"}
CONNECTOR = {"ec_connector": "ECExampleConnector", "ec_role": "ec_producer"}
SERVERS: dict[str, tuple[str, dict[str, Any]]] = {
    "embedding": ("sentence-transformers/all-MiniLM-L6-v2", {"max-model-len": 256, "uds": "api.sock"}),
    "score": ("cross-encoder/ms-marco-MiniLM-L6-v2", {}),
    "transcription": (
        "openai/whisper-tiny",
        {"max-model-len": 448, "max-num-batched-tokens": 2048, "uds": "api.sock"},
    ),
    "classification": ("tiny-dense", CLASSIFIER),
    "pooling": ("tiny-dense", {**CLASSIFIER, "pooler-config": {"task": "token_classify"}}),
    "encoder": ("tiny-audio", {"load-format": "dummy", "ec-transfer-config": CONNECTOR}),
    "completion": ("tiny-dense", {"uds": "api.sock", "disable-log-stats": True}),
}
"""The model and its flags. The first three have no flag that shows their kind."""
SMALL_CACHE = {"kv-cache-memory-bytes": 256 << 20}
"""The lab's variable would give each server 1 GB."""


def install_sound_reader(directory: Path) -> None:
    """Only these tests need the package."""
    install = [f"{vllm.LAB}/venv/bin/python", "-m", "pip", "install", "-q", "--no-deps", "--target", directory]
    subprocess.run([*install, "soundfile"], check=True)


def find_model(lab: dict[str, str], name: str, directory: Path) -> str:
    python, text_model = f"{vllm.LAB}/venv/bin/python", f"{lab['MODELS']}/tiny-dense"
    if name == "tiny-audio":
        subprocess.run(
            [python, Path(__file__).parents[1] / "tools/make_tiny_audio_model.py", text_model, directory], check=True
        )
        return str(directory)
    if name == "tiny-dense":
        return text_model
    return subprocess.run(
        [python, "-c", DOWNLOAD, name], check=True, stdout=subprocess.PIPE, text=True
    ).stdout.strip()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    """Each group has the name of its kind."""
    packages, audio_model = tmp_path_factory.mktemp("packages"), tmp_path_factory.mktemp("audio")
    lab = build_forking_env(packages)
    del lab["VLLM_CPU_KVCACHE_SPACE"]
    with ThreadPoolExecutor(len(SERVERS)) as pool:
        models = {kind: pool.submit(find_model, lab, name, audio_model) for kind, (name, _) in SERVERS.items()}
        install_sound_reader(packages)
    groups = {}
    for at, (kind, (_, args)) in enumerate(SERVERS.items()):
        file = vllm.real(lab, model=models[kind].result(), args=SMALL_CACHE | args, devices={"n0": [at]})
        groups[kind] = file["groups"]["serve"]
    with vllm.running(file.changed({"groups": groups})) as node:
        yield node


@pytest.mark.parametrize("kind", SERVERS)
def test_each_kind_answers_its_test_request(node: RealNode, kind: str) -> None:
    rank = f"rank/{kind}/0"
    answer = node.wait("an answer", lambda: (c := check(node, rank, "canary"))[1].startswith(f"{kind}:") and c)
    print(answer)
    assert answer[0] == "ok"


def test_verify_passes(node: RealNode) -> None:
    verified = node.cli("verify", timeout=200)
    assert verified.returncode == 0, verified.stdout + verified.stderr


def test_each_frozen_engine_is_noticed_and_a_rank_with_a_socket_restarts(node: RealNode) -> None:
    """vLLM does not start while the socket of its last instance exists."""
    rank = "rank/embedding/0"
    pid, seq = node.pids()[rank], node.events()[-1]["seq"]
    for engine in [member(node, f"rank/{kind}/0", "EngineCor") for kind in SERVERS]:
        os.kill(engine.pid, signal.SIGSTOP)
    reasons = {kind: node.wait_for_event(kind, "group-restarting", seq)["reason"] for kind in SERVERS}
    assert reasons == dict.fromkeys(SERVERS, "hung")
    # Their starts would take minutes of CPU time.
    for kind in SERVERS.keys() - {"embedding"}:
        run_command(node, "stop", kind)
    node.wait("a new rank", lambda: (c := node.component(rank))["state"] == "ready" and c["pid"] != pid, READY_S)
