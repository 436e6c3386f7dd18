"""The API key that `init` generates, and the request that `deploy` prints with it."""

import json
import shlex
import stat
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from tests.deploy.init.test_init_roles import call_init  # noqa: F401  a fixture
from yrnode.config.load import read_cluster_file
from yrnode.deploy.first_request import format_first_request
from yrnode.deploy.hosts.files import SECRET, read_named_files
from yrnode.deploy.init.key_script import add_key, keep_secrets_out_of_git
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.programs.etcd.certificate_authority import issue_certificates
from yrnode.programs.specs import create_host
from yrnode.programs.vllm.spec.api_key import list_rank_keys

HEAD = "cluster: c\nnodes: {n0: {address: 127.0.0.1}}\n"
GROUP = "groups:\n  a: {ranks: {n0: 1}, model: /m}\n"


@pytest.fixture
def init(call_init, tmp_path):  # noqa: F811
    directory = tmp_path / "an operator's files"
    directory.mkdir()

    def run(*words):
        file = directory / "cluster.yaml"
        file.unlink(missing_ok=True)
        done = call_init(shlex.join(["--config", str(file), "--model", "/m", "--tensor-parallel", "1", *words]))
        assert done.returncode == 0, done.stderr
        return read_cluster_file(file), done.stdout + done.stderr

    return run


def list_keys(cluster):
    env = create_host(cluster, next(iter(cluster.nodes)), {}).engine_env
    return [list_rank_keys(cluster, group, env) for group in cluster.groups.values()]


def test_the_key_is_only_in_a_private_file_that_deploy_copies(init):
    file, output = init()
    [(key,)] = list_keys(file.cluster)
    script = file.path.with_name("cluster.key.sh")
    assert len(key) > 40
    assert key not in file.text + output
    assert stat.S_IMODE(script.stat().st_mode) == 0o600
    copied = read_named_files(file, parse_for_host(file.text))[Path("/etc/yrnode/cluster.key.sh")]
    assert (copied.content, copied.mode) == (script.read_bytes(), SECRET)
    assert list_keys(init()[0].cluster) == [(key,)]
    script.unlink()
    assert list_keys(init()[0].cluster) != [(key,)]


@pytest.mark.parametrize(("words", "keys"), [(["--no-api-key"], ()), (["--", "--api-key", "own"], ("own",))])
def test_no_key_is_generated(init, words, keys):
    file, _ = init(*words)
    assert list_keys(file.cluster) == [keys]
    assert {path.name for path in file.path.parent.iterdir()} == {file.path.name, ".gitignore"}


@pytest.mark.parametrize("own_patterns", [None, b"*.log", b"# \xd6\xd0\r\n*.log\r\n"])
def test_git_takes_neither_the_key_nor_the_ca(tmp_path, own_patterns):
    directory, file, ignore_file = tmp_path, tmp_path / "cluster.yaml", tmp_path / ".gitignore"
    if own_patterns:
        ignore_file.write_bytes(own_patterns)
        (directory / "own.log").touch()
    keep_secrets_out_of_git(file)
    content = ignore_file.read_bytes()
    keep_secrets_out_of_git(file)
    assert ignore_file.read_bytes() == content
    file.write_text(add_key(HEAD + GROUP, file)[0])
    (directory / "ca").mkdir()
    (directory / "ca/ca.key").touch()
    # As `certs` and `deploy` do beside a file that `init` has not written.
    issue_certificates(directory / "other/ca", {"all/certs": ["10.0.0.1"], "n0/certs": ["10.0.0.1"]})
    own_files = ["ca/notes", "other/ca/all/notes", "other/ca/web.crt", "other/ca/web/ca.crt"]
    for name in own_files:
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).touch()
    subprocess.run(["git", "init", "-q"], cwd=directory, check=True)
    added = subprocess.check_output(["git", "ls-files", "--others", "--exclude-standard"], cwd=directory, text=True)
    assert added.split() == sorted([".gitignore", "cluster.yaml", "other/ca/.gitignore", *own_files])


@pytest.mark.parametrize("sources", ["", "env_from: [/dev/null]\n", "env_from:\n  - /dev/null\n  - A: echo a\n"])
def test_a_role_without_a_key_gets_that_of_the_other(tmp_path, sources):
    other = '  b: {ranks: {n0: 1}, model: /n, port: 7000, devices: {n0: [1]}, args: {api-key: "it\'s own"}}\n'
    file = tmp_path / "pd.yaml"
    file.write_text(add_key(HEAD + sources + GROUP + other, file)[0])
    cluster = read_cluster_file(file).cluster
    assert list_keys(cluster) == [("it's own",), ("it's own",)]
    assert cluster.env_from[:-1] == parse_for_host(HEAD + sources + GROUP).env_from


class Echo(BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps([self.path, body["model"], self.headers["Authorization"]]).encode())


@pytest.mark.parametrize("words", [[], ["--no-api-key"], ["--", "--api-key", "own-secret"]])
def test_the_printed_request_works(init, words):
    cluster = init(*words)[0].cluster
    [keys] = list_keys(cluster)
    model = "it's $(a) 模型"
    with HTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        endpoint = {"url": f"http://127.0.0.1:{server.server_port}/v1", "models": [model]}
        title, command = format_first_request(cluster, [endpoint], has_key=bool(keys))
        env = {"VLLM_API_KEY": "own-secret"} if "VLLM_API_KEY" in title else {}
        answer = subprocess.check_output(["bash", "-c", command], env=env, timeout=30)
    assert json.loads(answer) == ["/v1/completions", model, f"Bearer {keys[0]}" if keys else None]
    assert not any(key in command for key in keys)
