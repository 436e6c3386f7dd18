"""Start the fake vLLM or a real one, and observe it from outside, as a supervisor does."""

from __future__ import annotations

import atexit
import contextlib
import functools
import http.client
import json
import os
import random
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from tests.support import ascend
from tests.support.ascend_releases import RELEASES
from tests.support.etcd import free_port
from tests.support.waiting import wait_until

COMMON = shlex.split("--max-model-len 2048 --max-num-seqs 4 --max-num-batched-tokens 512 --served-model-name tiny")
LAB = os.environ.get("YRNODE_VLLM_LAB", "")
LAB = LAB and os.path.abspath(LAB)


def stat(pid):
    """Return ppid, pgid, sid and state of a process, or None if it has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] in "ZX" else (int(fields[1]), int(fields[2]), int(fields[3]), fields[0])


class Server:
    """One `vllm serve` in its own session."""

    def __init__(self, lab, flags, env, unset, model, cwd, port, host):
        self.lab, self.port, self.host = lab, port, host
        self.log = lab.dir / f"engine-{port}.log"
        self.rpc = Path(tempfile.mkdtemp(prefix="yrr", dir=lab.dir))
        argv, base = lab.command(model)
        argv = [*argv, "--host", host, "--port", str(port), *flags]
        whole = {**base, "VLLM_RPC_BASE_PATH": str(self.rpc), "SPT_NOENV": "1", **env}
        with self.log.open("ab") as out:
            self.proc = subprocess.Popen(
                argv,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                cwd=cwd or lab.dir,
                start_new_session=True,
                env={key: value for key, value in whole.items() if key not in unset},
            )
        self.pid = self.proc.pid
        self.shm = set()

    # processes

    def members(self):
        """Return the names of all processes of the session by pid. Zombies are reaped."""
        found = {}
        for entry in os.listdir("/proc"):
            if not entry.isdigit():
                continue
            with contextlib.suppress(OSError):
                text = Path(f"/proc/{entry}/stat").read_text(errors="replace")
                comm, fields = text[text.index("(") + 1 : text.rindex(")")], text.rpartition(")")[2].split()
                if int(fields[3]) != self.pid:
                    continue
                if fields[0] not in "ZX":
                    found[int(entry)] = comm
                elif int(entry) != self.pid:
                    with contextlib.suppress(ChildProcessError):
                        os.waitpid(int(entry), os.WNOHANG)
        return found

    def one(self, comm):
        """Return the pid of the only process whose name starts with `comm`."""
        pids = [pid for pid, name in self.members().items() if name.startswith(comm)]
        assert len(pids) == 1, (comm, self.members())
        return pids[0]

    def engine(self):
        """Return the pid of the EngineCore. A Worker has the same name at first, but is its child."""
        named = [p for p, comm in self.members().items() if comm == "VLLM::EngineCor"]
        pids = [p for p in named if stat(p)[0] not in named]
        assert len(pids) == 1, self.members()
        return pids[0]

    def worker(self):
        return self.one("VLLM::Worker")

    def mapped(self):
        """Return the files in /dev/shm that the processes have mapped."""
        found = set()
        for pid in self.members():
            with contextlib.suppress(OSError):
                found |= set(re.findall(r"/dev/shm/(?:psm_|sem\.mp-)\S+", Path(f"/proc/{pid}/maps").read_text()))
        return found

    def leftovers(self):
        return {path for path in self.shm if os.path.exists(path)}

    def gone(self, seconds):
        """Wait until all processes have ended. Return the exit code of the leader."""
        code = self.proc.wait(seconds)
        wait_until(lambda: not self.members(), seconds)
        return code

    def text(self):
        return self.log.read_text(errors="replace")

    # HTTP

    def listening(self):
        with socket.socket() as s:
            s.settimeout(2)
            return s.connect_ex((self.host, self.port)) == 0

    def ready(self):
        """Wait until /health answers 200."""

        def healthy():
            assert self.proc.poll() is None, self.text()[-4000:]
            with contextlib.suppress(OSError):
                return self.get("/health")[0] == 200

        wait_until(healthy, self.lab.patience)
        self.shm = self.mapped()
        return self

    def request(self, method, path, body=None, timeout=10.0, headers=()):
        """Return status and body. Raises OSError or http.client.HTTPException without a response."""
        connection = http.client.HTTPConnection(self.host, self.port, timeout=timeout)
        try:
            data = None if body is None else json.dumps(body)
            connection.request(method, path, data, {"Content-Type": "application/json", **dict(headers)})
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def get(self, path, timeout=5.0, **kw):
        return self.request("GET", path, timeout=timeout, **kw)

    def complete(self, prompt="hello", timeout=10.0, headers=(), **body):
        body = {"model": "tiny", "prompt": prompt, "max_tokens": 1, **body}
        status, text = self.request("POST", "/v1/completions", body, timeout, headers)
        return status, json.loads(text) if text.startswith("{") else text

    def serves(self):
        status, answer = self.complete(unique())
        return status == 200 and answer["usage"]["completion_tokens"] == 1

    def fails(self):
        """Whether a completion is refused, or fails with status 500."""
        try:
            return self.complete(unique())[0] == 500
        except (OSError, http.client.HTTPException):
            return True

    def hangs(self, seconds=0.5):
        """Whether a completion gets no response within `seconds`."""
        try:
            self.complete(unique(), timeout=seconds)
        except TimeoutError:
            return True
        return False

    def in_flight(self, timeout=300, **body):
        """Start a long completion in the background, and wait until the server counts it."""
        body = {"max_tokens": self.lab.long, "ignore_eos": True, **body}
        call = Background(lambda: self.complete(unique(), timeout=timeout, **body))
        wait_until(lambda: call.done() or self.load() == 1, 30)
        assert not call.done(), call.result()
        return call

    def load(self):
        return json.loads(self.get("/load")[1])["server_load"]

    def metric(self, name, *, page=None, **labels):
        """Return the sum of all samples of a metric with these labels, from a given page or a new one."""
        total, found = 0.0, False
        for line in (page or self.get("/metrics")[1]).splitlines():
            match = re.match(r"([^\s{#]+)(?:\{(.*)\})? (\S+)$", line)
            if match and match[1] == name and all(f'{k}="{v}"' in (match[2] or "") for k, v in labels.items()):
                total, found = total + float(match[3]), True
        assert found, f"no series {name} {labels}"
        return total


class Background:
    """Runs a function in a thread."""

    def __init__(self, call):
        self._value = self._error = None
        self._thread = threading.Thread(target=self._run, args=(call,), daemon=True)
        self._thread.start()

    def _run(self, call):
        try:
            self._value = call()
        except Exception as error:
            self._error = error

    def done(self):
        return not self._thread.is_alive()

    def result(self, seconds=30.0):
        self._thread.join(seconds)
        assert self.done(), "no result in time"
        if self._error:
            raise self._error
        return self._value


@functools.cache
def get_ascend_lab(release):
    """All tests use the same one."""
    directory = tempfile.mkdtemp(prefix="yra")
    atexit.register(shutil.rmtree, directory)
    return ascend.create_lab(release, Path(directory))


class VllmLab:
    """Starts the engines of one test, and removes everything at its end.

    `kind`: "fake", "vllm" for the one on a CPU, or a release of vllm-ascend.
    """

    def __init__(self, kind, directory):
        self.kind, self.dir = kind, directory
        self.real = kind != "fake"
        self.ascend = get_ascend_lab(kind) if kind in RELEASES else None
        self.version = kind.partition(".post")[0].partition("rc")[0] if self.ascend else "0.32.0"
        self.faults = directory / "faults"
        """The directory for the faults of vllm-ascend's worker."""
        self.faults.mkdir()
        self.patience = 300 if self.real else 15  # Seconds until ready.
        self.grace = 120 if self.real else 5  # Seconds for a stop, which includes unloading PyTorch.
        self.long = 1800 if self.real else 300  # Tokens of a long request.
        self.servers = []

    def command(self, model):
        """Return argv and environment of `vllm serve`."""
        plain = {k: v for k, v in os.environ.items() if k in ("PATH", "HOME", "LANG")} | {"PYTHONHASHSEED": "0"}
        if not self.real:
            source = {"PYTHONPATH": str(Path(__file__).parents[2])}
            return [sys.executable, "-m", "yrnode.fake_vllm", "serve", model, *COMMON], plain | source
        if self.ascend:
            return self._build_ascend_command(model, plain)
        script = f". {shlex.quote(LAB)}/env.sh && env -0"
        dump = subprocess.run(["bash", "-c", script], env=plain, capture_output=True, check=True).stdout
        env = dict(item.split("=", 1) for item in dump.decode().split("\0") if "=" in item)
        env["TMPDIR"] = str(self.dir)  # A killed vLLM leaves files there.
        dense = f"{env['MODELS']}/tiny-{'moe' if model == 'moe' else 'dense'}" if model in ("dense", "moe") else model
        return [f"{LAB}/venv/bin/vllm", "serve", dense, *env["COMMON"].split(), *COMMON], env

    def _build_ascend_command(self, model, env):
        env = (
            env | ascend.RANK_ENV | {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "TMPDIR": str(self.dir)}
        )
        env |= self.ascend.quick_env
        env |= {"ASCEND_LAB_FAULTS": str(self.faults), "ASCEND_LAB_STEP_SECONDS": "0.002"}
        model = self.ascend.get_model(model) if model in ("dense", "moe") else model
        # With several NPUs, a rank has worker processes anyway.
        return [self.ascend.vllm, "serve", model, *COMMON, "--distributed-executor-backend", "mp"], env

    def start(self, *flags, env=None, unset=(), model="dense", cwd=None, port=None, host="127.0.0.1", fake_flags=()):
        """Start an engine; `fake_flags` are not given to a real vLLM."""
        if not self.real:
            flags = (*flags, *fake_flags)
        server = Server(self, [str(f) for f in flags], env or {}, unset, model, cwd, port or free_port(), host)
        self.servers.append(server)
        return server

    def group(self, size=2, flags=(), order=None, rpc_port=None, fake_flags=(), env=None):
        """Start a data-parallel group with one server for each rank. Return them in the order of ranks."""
        rpc_port = rpc_port or free_port()
        servers = {}
        for rank in order or range(size):
            servers[rank] = self.start(
                *("--data-parallel-size", size, "--data-parallel-rank", rank, "--data-parallel-address", "127.0.0.1"),
                *("--data-parallel-rpc-port", rpc_port, "--enable-server-load-tracking", *flags),
                model="moe",
                env=env,
                fake_flags=fake_flags,
            )
        return [servers[rank] for rank in sorted(servers)]

    def close(self):
        for server in self.servers:
            print(f"---- {server.log.name}\n{server.text()[-3000:]}")
            for pid in server.members():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            server.gone(20)
            for path in server.leftovers():
                os.unlink(path)


def unique(tokens=8):
    """Return a prompt that is in no cache."""
    return [random.randint(3, 250) for _ in range(tokens)]
