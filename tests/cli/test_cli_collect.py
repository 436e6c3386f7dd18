"""`yrnode collect` with a running daemon, a dead one, and an invalid file. The archive never has a secret."""

import asyncio
import json
import os
import signal
import stat
import tarfile
from pathlib import Path

import pytest

from tests.api.fake_node_handle import snapshot, view
from tests.cli.command_line import run_process, start_process
from tests.support.etcd import free_port
from tests.support.waiting import scale, until
from yrnode.model.cause import Cause, Reason
from yrnode.model.event import EventType
from yrnode.model.lifecycle import ComponentState, Tier

# It runs with low priority.
pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("forked_programs")]

SECRETS = {
    "env": "hush-of-the-group",
    "args": "hush-of-the-flag",
    "etcd": "hush-of-etcd/%42",
    "proxy": "hush-of-the-proxy",
    "shell": "hush-of-the-shell",
    "log": "hush-only-in-a-log",
    "bearer": "hush-only-in-a-header",
    "event": "hush-only-in-an-event",
    "json": "hush-only-in-json",
}


@pytest.fixture
def file(tmp_path, port):
    """A node with secrets in every place where one can be."""
    for name in ("state", "log", "run"):
        (tmp_path / name).mkdir(exist_ok=True)
    (tmp_path / "password").write_text(f"{SECRETS['etcd']}\n")
    (tmp_path / "log" / "rank-serve-0.log.1").write_text("older lines\n")
    (tmp_path / "log" / "rank-serve-0.log").write_text(
        f"non-default args: {{'model': 'm', 'api_key': ['{SECRETS['args']}']}}\n"
        f"of the group: {SECRETS['env']}, of the shell: {SECRETS['shell']}\n"
        f"DB_PASSWORD={SECRETS['log']}\nAuthorization: Bearer {SECRETS['bearer']}\n"
        f"fetching http://user:{SECRETS['proxy']}@proxy:3128/x\n"
        f"of etcd: {SECRETS['etcd']}\n"
        f'{{"env": {{"access_key": "{SECRETS["json"]}"}}}}\n'
        "a line without a secret\n"
        'INFO: 198.51.100.7:4711 - "POST /v1/completions HTTP/1.1" 200 OK, with CANN 8.3.0.1 on 127.0.0.1\n'
    )
    (tmp_path / "state" / "operator-requests.json").write_text(json.dumps({"reason": f"token={SECRETS['log']}"}))
    path = tmp_path / "cluster.yaml"
    path.write_text(
        "cluster: lab\nnodes: {n0: {address: 127.0.0.1}}\n"
        "etcd: {nodes: [n0], auth: {user: root, password_file: ./password}, tls: {ca: ca, cert: c, key: k},\n"
        "  client_port: %d, peer_port: %d}\n"
        "datasystem: {port: %d, args: {etcd_cert: c, etcd_key: k}}\n"
        "groups:\n  serve:\n    ranks: {n0: 1}\n    port: 7000\n    model: m\n"
        f"    env: {{HF_TOKEN: {SECRETS['env']}, HTTP_PROXY: 'http://u:{SECRETS['proxy']}@p:3128'}}\n"
        f"    args: {{api-key: [{SECRETS['args']}]}}\n"
        f'api: {{listen: "127.0.0.1:{port}"}}\nstate_dir: ./state\nrun_dir: ./run\nlog_dir: ./log\n'
        % (free_port(), free_port(), free_port())
    )
    return path


def read_archive(path):
    with tarfile.open(path) as tar:
        return {name.partition("/")[2]: tar.extractfile(name).read().decode() for name in tar.getnames()}


def assert_no_secret(files):
    found = {
        name: kind for name, text in files.items() for kind, s in SECRETS.items() if s in text or repr(s) in text
    }
    assert found == {}


def list_errors(files):
    return {entry["name"]: entry["error"] for entry in json.loads(files["manifest.json"])["files"] if entry["error"]}


async def collect(file, to, *options):
    env = {**os.environ, "MY_ACCESS_TOKEN": SECRETS["shell"]}
    process = await start_process("collect", to, "--config", file, *options, env=env)
    out, err = await asyncio.wait_for(process.communicate(), scale(200))
    return process.returncode, out.decode(), err.decode()


async def test_without_a_daemon(file, tmp_path):
    to = tmp_path / "a.tar.gz"
    code, out, err = await collect(file, to)
    assert (code, err) == (0, "")
    assert stat.S_IMODE(to.stat().st_mode) == 0o600
    files = read_archive(to)
    assert_no_secret({**files, "stdout": out})
    assert "a line without a secret" in files["log/rank-serve-0.log"]
    assert "198.51.100.7" not in str(files)
    assert "with CANN 8.3.0.1 on 127.0.0.1" in files["log/rank-serve-0.log"]
    assert files["log/rank-serve-0.log"].startswith("older lines\n")
    assert "HF_TOKEN: ***" in files["cluster.yaml"]
    assert json.loads(files["rendered.json"])["node"] == "n0"
    assert {"host/meminfo", "host/disks", "versions/packages", "leftovers.json", "check.json"} <= set(files)
    assert json.loads(files["manifest.json"])["cluster_file_error"] == ""
    errors = list_errors(files)
    assert "does not run" in errors["status.json"]
    assert "etcd.tls.key" in errors["etcd.jsonl"]
    assert str(tmp_path / "k") in errors["etcd.jsonl"], "the path of a key is not a secret"
    assert out.startswith(f"{to}: ")
    assert "  status.json: yrnode does not run" in out
    # An existing archive is not overwritten.
    before = to.read_bytes()
    code, _, err = await collect(file, to)
    assert (code, to.read_bytes() == before) == (2, True)
    assert str(to) in err


async def test_with_a_running_daemon(file, node, api, tmp_path):
    cause = Cause(Reason.EXITED, "was killed", f"last line: api_key={SECRETS['event']}")
    node.state = snapshot(view("worker", Tier.CACHE, ComponentState.FAILED, cause=cause))
    node.events.emit("worker", EventType.STOPPING, cause)
    (tmp_path / "out").mkdir()
    code, out, _ = await collect(file, tmp_path / "out", "-o", "json")
    assert code == 0
    result = json.loads(out)
    path = Path(result["path"])
    assert (path.parent, path.stat().st_size) == (tmp_path / "out", result["bytes"])
    assert path.name.startswith("yrnode-lab-n0-")
    files = read_archive(path)
    assert_no_secret({**files, "stdout": out})
    assert json.loads(files["status.json"])["components"]["worker"]["state"] == "failed"
    assert json.loads(files["events.jsonl"])["detail"] == "last line: api_key=***"
    assert {entry["name"] for entry in result["files"] if not entry["error"]} == set(files) - {"manifest.json"}


async def test_with_an_invalid_file(file, tmp_path):
    file.write_text(file.read_text() + "surprise: 1\n")
    code, _, err = await collect(file, tmp_path / "a.tar.gz")
    assert code == 0
    assert "surprise" in err
    files = read_archive(tmp_path / "a.tar.gz")
    assert_no_secret(files)
    assert "surprise" in json.loads(files["manifest.json"])["cluster_file_error"]
    assert "a line without a secret" in files["log/rank-serve-0.log"]


async def test_with_a_failing_script(file, tmp_path):
    (tmp_path / "env.sh").write_text("return 3\n")
    file.write_text(file.read_text() + "env_from: [./env.sh]\n")
    code, _, _ = await collect(file, tmp_path / "a.tar.gz")
    assert code == 0
    files = read_archive(tmp_path / "a.tar.gz")
    assert_no_secret(files)
    assert "env.sh" in json.loads(files["manifest.json"])["cluster_file_error"]
    errors = list_errors(files)
    assert "cluster_file_error" in errors["rendered.json"]
    assert "etcd.tls.key" in errors["etcd.jsonl"], "the address of etcd is known"
    assert "a line without a secret" in files["log/rank-serve-0.log"]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("x.tar",), "does not end in .tar.gz"),
        (("--log-size", "1KB"), "--log-size"),
        (("--log-size", "x"), "--log-size"),
    ],
)
async def test_wrong_usage(file, args, message):
    code, out, err = await run_process("collect", *args, "--config", file)
    assert (code, out) == (2, "")
    assert message in err


def is_writing(pid, directory):
    """Whether the process has a file in the directory open."""
    try:
        fds = os.listdir(f"/proc/{pid}/fd")
        return any(os.readlink(f"/proc/{pid}/fd/{fd}").startswith(f"{directory}/") for fd in fds)
    except FileNotFoundError:
        return False


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_an_interruption_leaves_no_file(file, tmp_path, number):
    (tmp_path / "out").mkdir()
    process = await start_process("collect", tmp_path / "out", "--config", file)
    await until(lambda: is_writing(process.pid, tmp_path / "out"))
    process.send_signal(number)
    await asyncio.wait_for(process.communicate(), scale(60))
    # A shell sees the same code in both cases: CPython may end itself by the signal.
    assert process.returncode in (128 + number, -number)
    assert os.listdir(tmp_path / "out") == []
