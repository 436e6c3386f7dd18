"""What `yrnode init` reads on a host, and the length that `deploy` reads there at its end."""

import getpass
import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from yrnode.deploy.on_host.context_lengths import LengthRequest, read_context_lengths
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.on_host.survey import SurveyRequest, survey_host
from yrnode.deploy.steps import format_lengths
from yrnode.model.errors import UsageError
from yrnode.programs.specs import create_host
from yrnode.programs.vllm.spec.rank_spec import build_rank_specs

INDEX = {"model.safetensors.index.json": '{"weight_map": {"a": "a.safetensors"}}'}
REDUCED = "Auto-fit max_model_len: reduced from 4096 to 1024 to fit\n"


@pytest.fixture
def survey(tmp_path, monkeypatch):
    def run(files):
        """`files`: their text, or None for a broken link."""
        for name, text in {"config.json": '{"model_type": "a"}', **files}.items():
            file = tmp_path / name
            file.parent.mkdir(parents=True, exist_ok=True)
            if text is None:
                file.symlink_to("nowhere")
            else:
                file.write_text(text)
                file.chmod(0o755)
        return survey_host(SurveyRequest(tmp_path, "", is_in_image=True))

    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    return run


@pytest.mark.parametrize(
    ("files", "size", "missing"),
    [
        ({**INDEX, "a.safetensors": "123", "consolidated.safetensors": "123"}, 3, ""),
        ({"a.safetensors": "123", "consolidated.safetensors": "123", "optimizer.pt": "123456"}, 3, ""),
        ({"a.bin": "12", "b.bin": "34"}, 4, ""),
        ({**INDEX, "a.safetensors": None}, 0, "a.safetensors (missing)"),
        ({"a.safetensors": "123", "b.safetensors": None}, 0, "b.safetensors (missing)"),
        ({"a.safetensors": "version https://git-lfs"}, 0, "a.safetensors (a git-lfs pointer)"),
    ],
)
def test_the_weights_count_once(survey, files, size, missing):
    found = survey(files)
    assert (found.weights_bytes, found.missing_weights.partition(" lacks ")[2]) == (size, missing)


@pytest.mark.parametrize(
    ("config", "has_experts"),
    [
        ({"llm_config": {"num_experts": 8}}, True),
        ({"thinker_config": {"text_config": {"n_routed_experts": 8}}}, True),
        ({"text_config": "none", "num_experts": 0}, False),
    ],
)
def test_experts_at_any_depth(survey, config, has_experts):
    assert survey({"config.json": json.dumps(config)}).has_experts == has_experts


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"config.json": '{"a": 1,}'}, "invalid JSON: .* line 1 column"),
        ({"config.json": None, "snapshots/abc/config.json": "{}"}, "pass --model .*/snapshots/abc"),
        ({"bin/npu-smi": "#!/bin/sh\necho ret is -8020; echo last >&2; exit 1"}, "failed: ret is -8020 last"),
        ({"bin/npu-smi": "#!/bin/sh\necho ret is -8005"}, "failed: ret is -8005"),
    ],
)
def test_the_cause_is_named(survey, files, message):
    with pytest.raises(UsageError, match=message):
        survey(files)


@pytest.mark.parametrize(
    ("source", "has_auto"), [("human_readable_int", False), ("human_readable_int_or_auto", True)]
)
def test_the_installed_vllm_decides_on_auto(survey, source, has_auto):
    packages = "lib/python3.11/site-packages"
    files = {f"{packages}/vllm-1.dist-info/METADATA": "", f"{packages}/vllm/engine/arg_utils.py": source}
    assert survey({"bin/vllm": "import vllm.entrypoints", **files}).has_auto_length == has_auto


def test_a_vllm_that_only_a_login_finds_is_named(survey, tmp_path, monkeypatch):
    files = {"conda/vllm": "#!/bin/sh", ".bash_profile": f"PATH={tmp_path}/conda"}
    assert survey(files).programs == {}
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/bash").symlink_to("/bin/bash")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("yrnode.deploy.on_host.environment.SERVICE_PATH", str(tmp_path / "bin"))
    found = survey_host(SurveyRequest(tmp_path, getpass.getuser(), is_in_image=False))
    assert found.programs == {"vllm": str(tmp_path / "conda/vllm")}


class ModelList(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        if (self.path, self.headers["Authorization"]) == ("/v1/models", "Bearer key"):
            self.wfile.write(b'{"data": [{"max_model_len": 4096}]}')


@pytest.mark.parametrize(("log", "tokens"), [("", 4096), (REDUCED, 1024), (REDUCED + "non-default args: {}", 4096)])
def test_the_length_of_a_running_server(tmp_path, log, tokens):
    with HTTPServer(("127.0.0.1", 0), ModelList) as server:
        group = {"model": "m", "ranks": {"a": 1}, "port": server.server_port, "args": {"api-key": "key"}}
        nodes = {"a": {"address": "127.0.0.1", "log_dir": str(tmp_path)}}
        text = json.dumps({"cluster": "c", "nodes": nodes, "groups": {"g": group}})
        [rank] = build_rank_specs(create_host(parse_for_host(text), "a", {}))
        rank.log_file.parent.mkdir(parents=True, exist_ok=True)
        rank.log_file.write_text(log)
        threading.Thread(target=server.handle_request, daemon=True).start()
        [line] = format_lengths(read_context_lengths(LengthRequest(text, "a", is_in_image=False)))
    assert line.startswith(f"max-model-len: {tokens} tokens in g")
    assert ("replace auto with this number" in line) == (tokens < 4096)
