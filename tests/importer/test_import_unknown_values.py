"""Containers, keys and words that the scripts leave open: the file has the right value, or a line names the loss."""

import json
import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from yrnode.cli.main import main
from yrnode.config.yaml import parse_yaml

SERVE = "vllm serve /m"


@dataclass
class Imported:
    code: int
    groups: dict
    lines: list[str]

    @property
    def group(self):
        return next(iter(self.groups.values()))

    def list_lines(self, *kinds):
        return [line for line in self.lines if line.startswith(kinds)]

    def has_note(self, words):
        return self.code == 1 and any(words in line for line in self.list_lines("not read", "unresolved"))


@pytest.fixture
def run_import(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path("10.0.0.1").mkdir()

    def run(text):
        Path("10.0.0.1/x.sh").write_text(text)
        code = main(["import", "10.0.0.1/x.sh"])
        output, errors = capsys.readouterr()
        groups = parse_yaml(output.encode(), "c.yaml").data["groups"] if output else {}
        return Imported(code, groups, errors.splitlines())

    return run


@pytest.mark.parametrize(
    "command",
    [
        f"docker run --rm -it --privileged -e A=a image {SERVE} --port 81",
        f"sudo podman run -itd --env A=a $OPTIONS $IMAGE env {SERVE} --port 81",
        f"export A=a\nnerdctl -n k8s.io run -e A image {SERVE} --port 81",
        f"docker run -eA=a --new-switch image {SERVE} --port 81",
        f"docker run --new-switch -e=A=a image {SERVE} --port 81",
        "docker container run --env=A=a -p 81:81 vllm/vllm-openai:latest --port 81 --model /m",
        "docker run -de A=a example.org/vllm/vllm-openai /m --port 81",
        "docker run -e A=a $IMAGE --model /m --port 81",
        "docker run -e A=a --entrypoint vllm image serve /m --port 81",
        f"docker run -e A=b --entrypoint=/bin/bash $IMAGE -c 'export A=a; {SERVE} --port 81'",
        f"docker run -e A=a -m 8g vllm-ascend bash -lc 'P=81; exec {SERVE} --port $P'",
        f"docker run -itd --name c -e A=a image bash\ndocker exec -d c {SERVE} --port 81",
        f"docker exec -i -e A=a c bash <<'END'\n{SERVE} --port 81\nEND",
    ],
)
def test_a_server_in_a_container_gets_only_the_variables_of_the_container(run_import, command):
    found = run_import(f"export HOST_ONLY=1\nsource /usr/local/Ascend/host.sh\n{command}")
    assert (found.group["model"], found.group["port"], found.group["env"]) == ("/m", 81, {"A": "a"})
    assert found.has_note("the container is not imported")
    assert not found.list_lines("unresolved")


@pytest.mark.parametrize("command", [SERVE, f"bash\n{SERVE}"])
def test_a_note_names_every_option_of_a_container_and_no_secret(run_import, command):
    options = [*(f"--device /dev/davinci{number}" for number in range(16)), "-v /srv/weights:/m:ro", "-p 81:8000"]
    found = run_import(f"docker run {' '.join(options)} -e 'HF_TOKEN=hush hush' --env=API_KEY=hush image {command}")
    assert [option for option in options if not found.has_note(option)] == []
    assert "hush" not in "".join(found.lines)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f"docker run --env-file site.env image {SERVE}", "--env-file site.env: this file is not read"),
        (f"A=1\ndocker run -e A image {SERVE}", "-e A: not exported"),
        (f"docker run -e A image {SERVE}", "A is not set by the script"),
        (f"docker exec c {SERVE}", "its own variables are not known"),
        ("docker run own/image --port 81 --model /m", "own/image: the entry point"),
        (f"export VLLM_API_KEY=k\ndocker run image {SERVE}", "vLLM gets no key"),
        (f"{SERVE} ${{K:+--api-key $K}}", "vLLM gets no key"),
        (f'{SERVE} --api-key "${{K:-}}"', "--api-key: is empty"),
        (f"export VLLM_API_KEY=${{K:-}}\n{SERVE}", "VLLM_API_KEY: is empty"),
        (f"export VLLM_API_KEY=${{API_KEY:-example}}\n{SERVE}", "API_KEY: read as not set"),
        (f". /site.env\nexport VLLM_API_KEY=$VLLM_API_KEY\n{SERVE}", "VLLM_API_KEY is not set by the script"),
        (f"export A=${{HOSTTYPE:-a}}\n{SERVE}", "HOSTTYPE is not set"),
        (f"export A=$'\\cA'\n{SERVE}", "not known"),
        (f"{SERVE} --por 81", "if it stands for --port"),
        ("cd /models\nvllm serve Qwen/Qwen3-8B", "Qwen/Qwen3-8B may be a relative path"),
        ("vllm serve Qwen3-8B", "Qwen3-8B may be a relative path"),
        (f"cd /w\n{SERVE} --new-flag a/b", "a/b may be a relative path"),
        (f"{SERVE} --lora-modules a=/a b=lora", "may be a relative path"),
        (f"{SERVE} --download-dir cache", "cache is relative"),
        (f"PYTHONPATH=src:$PYTHONPATH {SERVE}", "is relative"),
    ],
)
def test_a_value_that_may_be_lost_gets_a_note(run_import, text, words):
    found = run_import(text)
    assert found.has_note(words), found.lines


@pytest.mark.parametrize(
    "text",
    [
        "export MODEL_PATH=Qwen/Qwen3-8B\nvllm serve $MODEL_PATH",
        f"cd /w\nTZ=Asia/Shanghai LOG_TO_FILE=1 {SERVE} --served-model-name Qwen/Qwen3-8B",
        f"unset VLLM_API_KEY\n# --api-key k\n{SERVE}",
    ],
)
def test_a_value_that_only_looks_doubtful_gets_no_note(run_import, text):
    assert run_import(text).code == 0


@pytest.mark.parametrize("key", ["$KEY", "sk-$KEY"])
def test_a_key_that_is_not_known_is_a_reference(run_import, key):
    found = run_import(f'{SERVE} --api-key "{key}"')
    assert found.group["env"] == {"VLLM_API_KEY": key.replace("$KEY", "${KEY}")}
    assert found.has_note("VLLM_API_KEY")


def test_a_model_without_a_key_stays_open_beside_one_with_a_key(run_import):
    first = "ASCEND_RT_VISIBLE_DEVICES=0 vllm serve /a --port 8001"
    second = "ASCEND_RT_VISIBLE_DEVICES=1 vllm serve /b --port 8002"
    assert "VLLM_API_KEY" not in str(run_import(f"{first} &\n{second}").groups)
    found = run_import(f"{first} --api-key k1 k2 &\n{second}")
    assert [group.get("unset") for group in found.groups.values()] == [None, ["VLLM_API_KEY"]]
    assert found.code == 0, found.lines


def test_a_container_without_vllm_is_named_as_the_cause(run_import):
    found = run_import("\ndocker run -it image bash")
    (line,) = found.lines
    assert (found.code, "x.sh:2: docker: the command in the container" in line) == (2, True)


def test_an_unknown_word_leaves_the_flag_before_it_whole(run_import):
    found = run_import(f'{SERVE} --port 8001 $A -tp 2 $B --api-key k $C --trust-remote-code "${{D[@]}}"')
    assert (found.group["port"], found.group["tensor_parallel"]) == (8001, 2)
    assert (found.group["env"], found.group["args"]) == ({"VLLM_API_KEY": "k"}, {"trust-remote-code": True})
    (line,) = found.list_lines("not read", "unresolved")
    assert "${A}; ${B}; ${C}; ${D}: its value is not known" in line


def test_each_file_that_is_read_without_being_given_is_named(run_import, tmp_path):
    Path("vllm.yaml").write_text("port: 81")
    Path("10.0.0.1/meta.conf").write_text("ock.mmc.meta_service_url = tcp://10.0.0.1:82")
    found = run_import(
        f"MMC_META_CONFIG_PATH=/etc/meta.conf mmc_meta_service &\n{SERVE} --config {tmp_path}/vllm.yaml"
    )
    config, meta = found.list_lines("read")
    assert (found.code, found.group["port"]) == (0, 81)
    assert f"--config: {tmp_path}/vllm.yaml was not given" in config
    assert "MMC_META_CONFIG_PATH: 10.0.0.1/meta.conf was not given" in meta


def test_a_key_in_the_file_of_config_does_not_replace_that_of_the_flag_in_silence(run_import, tmp_path):
    Path("vllm.yaml").write_text("api-key: older")
    assert run_import(f"{SERVE} --config {tmp_path}/vllm.yaml --api-key newer").has_note("--api-key")


@pytest.mark.parametrize(
    ("connector", "expected"),
    [
        ("MooncakeConnectorV1", {"kv_port": 30000}),
        ("MooncakeConnectorV2", {"connector": "MooncakeConnectorV2", "kv_port": 30000}),
        ("MooncakePullConnector", {"connector": "MooncakePullConnector", "kv_port": 30000}),
        ("MooncakeConnectorV9", None),
    ],
)
def test_a_connector_keeps_its_name(run_import, connector, expected):
    def format_server(number, role):
        extra = {"use_ascend_direct": True, **{side: {"dp_size": 1, "tp_size": 1} for side in ("prefill", "decode")}}
        config = {"kv_connector": connector, "kv_role": role, "kv_port": 30000 + 100 * number}
        text = json.dumps(config | {"kv_connector_extra_config": extra})
        return f"ASCEND_RT_VISIBLE_DEVICES={number} {SERVE} --port 800{number} --kv-transfer-config '{text}' &\n"

    found = run_import(format_server(0, "kv_producer") + format_server(1, "kv_consumer"))
    assert (found.code, found.group.get("kv_connector", {}).get("mooncake")) == (0, expected)
    assert expected or found.group["args"]["kv-transfer-config"]["kv_connector"] == connector


@pytest.mark.parametrize(
    "script",
    [
        f"export VLLM_API_KEY='pa${{ss}}w0rd'\n{SERVE}",
        f'read -r KEY < /key\n{SERVE} --api-key "$KEY"',
        f'{SERVE} --api-key "$(< /key)"',
    ],
)
def test_a_key_that_the_file_cannot_have_becomes_a_random_one(run_import, script):
    found = run_import(script)
    assert re.fullmatch(r"\$UNKNOWN_[0-9a-f]{32}", found.group["env"]["VLLM_API_KEY"])
    assert found.has_note("it has a random one")
    assert not found.has_note("gets none")


@pytest.mark.parametrize(
    "line",
    ["docker login -u a -p hush host", "echo hush | docker login --password-stdin", "export A_KEY=$(a)' hush'"],
)
def test_no_note_has_a_password(run_import, line):
    lines = run_import(f"{line}\n{SERVE}").lines
    assert any("x.sh:1" in line for line in lines)
    assert "hush" not in str(lines)


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        (f"source .env\n{SERVE}", "needs export"),
        (f'{SERVE} --additional-config "{{"a":true}}"', "is not valid JSON"),
        (f"docker run image bash -c {SERVE}", "put the command in quotes"),
        (f"docker run \\\n # -e A=1 \\\n -e B=1 image {SERVE}", "is a comment"),
        (f'eval "$(cat .env)"\n{SERVE}', "the commands that it runs are not known"),
        (f"docker run -u 1000:1000 image {SERVE}", "-u 1000:1000"),
    ],
)
def test_a_note_names_the_cause(run_import, script, cause):
    assert cause in str(run_import(script).lines)
