"""Each kind of real vLLM server becomes ready with a real answer, and its frozen engine is noticed.

Three small models are downloaded from Hugging Face.
"""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support import vllm
from tests.support.vllm import READY_S, check, member

pytestmark = [pytest.mark.vllm, pytest.mark.timeout(1800)]
RANK = "rank/serve/0"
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


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """With the package that reads sounds, which only these tests need."""
    env, packages = vllm.lab_env(), tmp_path_factory.mktemp("packages")
    install = [f"{vllm.LAB}/venv/bin/python", "-m", "pip", "install", "-q", "--no-deps", "--target", packages]
    subprocess.run([*install, "soundfile"], check=True)
    return env | {"PYTHONPATH": str(packages)}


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


@pytest.mark.parametrize("kind", SERVERS)
def test_it_is_tested_and_a_frozen_engine_is_restarted(lab: dict[str, str], kind: str, tmp_path: Path) -> None:
    name, args = SERVERS[kind]
    with vllm.running(vllm.real(lab, model=find_model(lab, name, tmp_path), args=args)) as node:
        answer = node.wait("an answer", lambda: (c := check(node, RANK, "canary"))[1].startswith(f"{kind}:") and c)
        print(answer)
        assert answer[0] == "ok"
        verified = node.cli("verify", timeout=200)
        assert verified.returncode == 0, verified.stdout + verified.stderr

        pid = node.pids()[RANK]
        os.kill(member(node, RANK, "EngineCor").pid, signal.SIGSTOP)
        (restart, *_) = node.wait("the restart", lambda: node.find_events("group-restarting"), 120)
        assert restart["reason"] == "hung"
        if kind == "embedding":
            # vLLM does not start while the socket of its last instance exists.
            node.wait(
                "a new rank", lambda: (c := node.component(RANK))["state"] == "ready" and c["pid"] != pid, READY_S
            )
