"""`yrnode demo --hub-model` with the real vLLM on CPU, the real model, and the real client of the model hub."""

import json
import re
import signal
import subprocess
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from tests.support.chat_model import build_demo_env
from tests.support.node import BIN
from tests.support.ports import allocate_ports
from tests.support.waiting import scale, wait_until
from yrnode.demo.hub_model import DEFAULT_MODEL

pytestmark = [pytest.mark.vllm, pytest.mark.heavy, pytest.mark.timeout(1200)]
DEMO = (str(BIN / "yrnode"), "demo", "--hub-model", DEFAULT_MODEL)


@pytest.fixture
def env():
    """`tmp_path` is too long for the sockets."""
    with tempfile.TemporaryDirectory() as directory:
        yield build_demo_env() | {"TMPDIR": directory}
        assert list(Path(directory).glob("yrnode-demo-*")) == []


def run_demo(env, *args):
    return subprocess.run([*DEMO, *args], env=env, capture_output=True, text=True, timeout=scale(900), check=False)


def test_once_it_shows_a_hit_and_a_resumed_stream_with_the_same_texts(env):
    done = run_demo(env, "--once", "-o", "json")
    assert done.returncode == 0, done
    result = json.loads(done.stdout)
    hit, stream = result["showcase"]["cache_hit"], result["showcase"]["killed_stream"]
    assert 1400 < hit["prompt_tokens"] < 1600
    assert hit["hit_tokens"] >= 0.9 * hit["prompt_tokens"]
    assert (hit["same_text"], stream["same_text"], stream["resumed"]) == (True, True, True)
    assert stream["rank"] in result["components"]
    assert result["left_over"] == []


def test_it_keeps_serving_and_prints_commands_that_work(env, spawn, tmp_path):
    output = tmp_path / "output"
    with output.open("w") as file:
        demo = spawn(DEMO, env=env, stdout=file, stderr=file)
    try:
        wait_until(lambda: "Ctrl-C" in output.read_text() or demo.poll() is not None, 900, output.read_text)
        text = output.read_text()
        assert demo.poll() is None, text
        assert "FAILED" not in text

        def run_printed(label):
            command = re.search(rf"^{label}: (.*)", text, re.MULTILINE)[1]
            return subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False).stdout

        assert "lighthouse" in json.loads(run_printed("a request"))["choices"][0]["message"]["content"]
        wait_until(lambda: len(re.findall(r"rank/\w+/0 +ready", run_printed("in another terminal"))) == 2, 600)
    finally:
        demo.send_signal(signal.SIGINT)
        code = demo.wait(scale(120))
    assert code == 0, output.read_text()


class EmptyHub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(404)


def test_an_unknown_model_gets_one_line(env, tmp_path):
    with HTTPServer(("127.0.0.1", 0), EmptyHub) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        own = {"HF_ENDPOINT": f"http://127.0.0.1:{hub.server_port}", "HF_HUB_CACHE": str(tmp_path)}
        done = run_demo(env | own | {"HF_HUB_OFFLINE": "0"})
        hub.shutdown()
    assert done.returncode == 2
    assert f"does not offer {DEFAULT_MODEL} (HTTP 404)" in done.stderr.splitlines()[-1]


def test_an_unreachable_hub_gets_one_line(env, tmp_path):
    own = {"HF_ENDPOINT": f"http://127.0.0.1:{allocate_ports(1)}", "HF_HUB_CACHE": str(tmp_path)}
    done = run_demo(env | own | {"HF_HUB_OFFLINE": "0"})
    assert done.returncode == 1
    assert re.search("download of .* failed: .*Connection refused; .*HF_ENDPOINT", done.stderr.splitlines()[-1])
