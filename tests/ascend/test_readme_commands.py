"""The README's two commands, on two hosts whose containers have the real vllm-ascend, but no datasystem."""

import json
import shlex
import shutil
import sysconfig
import urllib.request

import pytest

from tests.docs.test_docs_first_steps import list_commands
from tests.support.ascend import RANK_ENV, SOURCE, create_lab, find_installation
from tests.support.block_cluster import BLOCK_TOKENS, A, B, create_text
from tests.support.etcd import ETCD, find_executable
from tests.support.images import LIMITS, add_podman, build_image, needs_podman
from tests.support.node import open_url
from tests.support.ssh_site import ADDRESS, VENV, SshSite
from tests.support.vllm import read_external_hits
from tests.support.waiting import scale, wait_until

pytestmark = [
    pytest.mark.ascend,
    pytest.mark.timeout(1500),
    pytest.mark.releases("0.23.0.post1", "0.35.0rc1"),
    needs_podman,
]
MODEL_NAME = "GLM-5.2-w4a8"
IMAGE = "vllm-ascend:lab"
VALUES = {"npu[1-8]": "npu[1-2]", "10.0.0.100": ADDRESS, "$IMAGE": IMAGE}
TOOL = {"type": "function", "function": {"name": "get_time", "parameters": {"type": "object", "properties": {}}}}


def create_lab_without_datasystem(release, directory):
    lab = create_lab(release, directory)
    for link in (lab.site_packages / "yr", *lab.site_packages.glob("openyuanrong*"), lab.dir / "bin/dscli"):
        link.unlink()
    return lab


def add_lab_host(site, lab):
    """A copy of the lab would take gigabytes, so podman's own configuration mounts it into each container."""
    installation = find_installation(lab.release)
    python = lab.python.resolve().parents[1]
    host = add_podman(site.add_host(bind=[lab.dir, installation]))
    host.sh(f"cd /usr/local/bin; rm vllm etcd dscli; cp -r {lab.get_model()} /models/{MODEL_NAME}")
    exports = shlex.join(f"{name}={value}" for name, value in (RANK_ENV | lab.quick_env | lab.device_env).items())
    entry_point = json.dumps(["/bin/bash", "-c", f'export {exports} && exec "$@"', "--"])
    build_image(host, IMAGE, f"ENV PATH={lab.dir}/bin:/usr/bin", f"ENTRYPOINT {entry_point}")
    libraries = f"/usr/lib/{sysconfig.get_config_var('MULTIARCH')}"
    volumes = [f"{path}:{path}" for path in (lab.dir, installation, python, SOURCE, libraries)]
    host.write("/etc/containers/containers.conf.d/lab.conf", f"[containers]\nvolumes = {json.dumps(volumes)}\n")
    return host


def read_commands():
    """Return the arguments after `yrnode` of init and of deploy, with the values of the test."""
    commands = list_commands("README.md", blocks_only=True)
    lines = (line for line in commands if line.startswith(("yrnode init ", "yrnode deploy ")))
    return [[VALUES.get(word, word) for word in shlex.split(line)[1:]] for line in lines]


def request_json(site, path, body=None, base=f"http://{ADDRESS}:8000"):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"{base}/v1/{path}", data, site.headers)
    with site.desk.entered(), open_url(request, timeout=scale(120)) as answer:
        return json.load(answer)


def count_hits(site, base):
    with site.desk.entered():
        return read_external_hits(base)


def shares_blocks(site, writer, reader, blocks=6):
    """Send a new prompt to both replicas. With a wrong block, the lab responds with X."""
    prompt = {"model": MODEL_NAME, "prompt": create_text(blocks + 0.5), "max_tokens": 4, "temperature": 0}
    before = count_hits(site, reader)
    for base in (writer, reader):
        assert request_json(site, "completions", prompt, base)["choices"][0]["text"] == "aaaa"
    hits = count_hits(site, reader) - before
    print(f"{reader} has loaded {hits:.0f} tokens of {writer}")
    return hits >= blocks * BLOCK_TOKENS


def test_replicas_share_blocks_and_answer_a_request_with_tools(lab, tmp_path):
    lab = create_lab_without_datasystem(lab.release, tmp_path / "lab")
    init, deploy = read_commands()
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(2):
            add_lab_host(site, lab)
        shutil.copy(find_executable(ETCD), site.dir / "etcd")
        output = site.run(init[0], *(f"--container-option={option}" for option in LIMITS), *init[1:])
        assert "to fix first" not in output
        assert "no external KV cache" not in output
        assert "the external KV cache holds about" in output
        assert "not tested" not in output
        assert site.read_file()["groups"]["replica1"]["kv_connector"]["ascend_store"]["extra"] == {"load_async": True}
        assert output.endswith(f"next: yrnode {shlex.join(deploy)}\n")
        assert site.read_file()["groups"]["replica1"]["args"]["max-model-len"] == "auto"

        output = site.run(*deploy, "--yes", "--timeout=10m")
        assert "the datasystem; write" in output
        [model] = request_json(site, "models")["data"]
        assert output.splitlines()[-2:] == [
            f"max-model-len: {model['max_model_len']} tokens in replica1, replica2",
            f"for clients: model {MODEL_NAME} at http://{ADDRESS}:8000/v1",
        ]
        chat = {"messages": [{"role": "user", "content": "What time is it?"}], "tools": [TOOL], "tool_choice": "auto"}
        answer = request_json(site, "chat/completions", {"model": MODEL_NAME, "max_tokens": 4, **chat})
        assert answer["usage"]["completion_tokens"] == 4

        # vllm-ascend 0.35 saves in the background, so a lookup may precede the save.
        wait_until(lambda: shares_blocks(site, A, B) and shares_blocks(site, B, A), 60)
        assert "libacl_plugin.so loads" in site.hosts["npu1"].run(
            "yrnode", "check", "--quick", check=False, timeout=300
        )
