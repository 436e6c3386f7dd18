"""Hosts with their own files, processes and sshd, and an operator's machine, on a network without a way out."""

import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

from tests.support import netns
from tests.support.cluster_file import NO_KEY, ClusterFile
from tests.support.etcd import ETCD
from tests.support.node import open_url
from tests.support.pages import ROOT
from tests.support.releases import is_earlier_release
from tests.support.revisions import SHORT_TRAFFIC_CHECK
from tests.support.waiting import scale
from tests.systemd.systemd_host import SystemdHost

VENV = Path(sys.prefix)
PARTS = VENV / "parts/usr"
ADDRESS = "10.77.0.100"
MODEL = "/models/demo"
PACKAGES = f"--packages={VENV}/wheels"
ROUTER = f"--program=vllm-router={VENV}/router-wheels"
WITH_ETCD = f"--program=etcd={ETCD}"
PROGRAMS = (WITH_ETCD, ROUTER)
FAKE_VLLM = f"#!{sys.executable}\nimport runpy\nrunpy.run_module('yrnode.fake_vllm', run_name='__main__')\n"
_SETUP = f"""
chmod 711 /root
mkdir -p /etc/ssh {MODEL}
id sshd || useradd --system sshd
useradd -m -p '*' admin; useradd -m -p '*' guest; usermod -p '*' root
: >/root/.bashrc; : >/root/.profile; rm -f /etc/profile.d/* /root/.bash_profile
cp -a {PARTS}/bin/sudo /usr/bin; cp -a {PARTS}/libexec/sudo /usr/libexec
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers; echo 127.0.0.1 "$(hostname)" localhost >/etc/hosts
rm -f /usr/local/bin/python3
printf '#!/bin/sh\\nexec {os.path.realpath(sys.executable)} "$@"' >/usr/local/bin/python3
ln -sf {VENV}/bin/dscli {PARTS}/bin/keepalived {PARTS}/bin/nft /usr/local/bin
chmod +x /usr/local/bin/vllm /usr/local/bin/python3; chmod 600 /etc/ssh/key
echo '{{"model_type": "llama"}}' >{MODEL}/config.json; echo '{{}}' >{MODEL}/tokenizer.json
truncate -s 1M {MODEL}/model.safetensors
"""
_START_SSHD = f"""
mkdir -p /run/sshd
LD_LIBRARY_PATH=$(echo {PARTS}/lib/*-linux-gnu) {PARTS}/sbin/sshd -f /dev/null -h /etc/ssh/key \
    -o AuthorizedKeysFile=/etc/ssh/allowed -o StrictModes=no
"""


def install_wheel(directory):
    """Return the program of an installation outside the checkout."""
    pip = [sys.executable, "-m", "pip", "-q", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", "--no-build-isolation", "-w", directory, ROOT], check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
    install = ["install", "--no-index", "--no-compile", "--find-links", VENV / "wheels", *directory.glob("*.whl")]
    subprocess.run([*pip, "--python", directory / "bin/python", *install], check=True)
    return directory / "bin/yrnode"


def copy_as_version(program, version, directory):
    copy = shutil.copytree(program.parents[1], directory / version, symlinks=True)
    (copy / "bin/yrnode").write_text(program.read_text().replace(str(program.parent), f"{copy}/bin"))
    next(copy.glob("lib/*/site-packages/yrnode/__init__.py")).write_text(f'__version__ = "{version}"')
    return copy / "bin/yrnode"


class SshHost(SystemdHost):
    def sh(self, script):
        return self.run("sh", "-ec", script, timeout=300)

    def write_program(self, path, script):
        self.write(path, f"#!/bin/sh\n{script}\n")
        self.run("chmod", "+x", path)

    def status(self):
        return json.loads(self.run("yrnode", "status", "-o", "json", check=False))

    def fetch_status(self):
        """From the API of a running daemon, because the command takes more than a second of CPU time."""

        def fetch():
            with open_url("http://127.0.0.1:8470/status", timeout=scale(30)) as response:
                return json.load(response)

        return self.in_net(fetch)

    def pids(self):
        return {name: component["pid"] for name, component in self.fetch_status()["components"].items()}

    def fingerprint(self):
        """Its installed files, its revisions, and its processes that are supervised."""
        places = "/etc /usr/lib/yrnode /usr/bin /usr/lib/systemd/system /var/lib/yrnode/revisions"
        files = self.sh(f"find {places} -name __pycache__ -prune -o ! -type d -printf '%p %T@\\n' 2>&1 | sort")
        daemon = self.run("cat", "/var/lib/yrnode/yrnode.lock", check=False)
        return set(files.splitlines()), daemon, daemon and self.pids()

    def close(self):
        # An orderly shutdown would take seconds to drain a node whose peers are gone.
        if (self.dir / "pid").exists():
            self._call_script("cut-power")
        super().close()


class SshSite(contextlib.ExitStack):
    def __init__(self, program):
        super().__init__()
        netns.require_namespaces()
        self.program = program
        self.dir = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="yrsite-")))
        self.file = self.dir / "cluster.yaml"
        self.hosts = {}
        self.switch = self.enter_context(contextlib.closing(netns.Switch(())))
        self.desk = self.switch.add_host("desk", "10.77.0.200")
        for key in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.dir / key], check=True)
        (self.dir / "known").write_text(f"10.77.0.* {(self.dir / 'host.pub').read_text()}")
        self.ssh_config = self.dir / "ssh_config"
        self.ssh_config.write_text(f"IdentityFile {self.dir}/user\nKexAlgorithms curve25519-sha256\n")
        (self.dir / "ssh").write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {self.ssh_config} "$@"\n')
        (self.dir / "ssh").chmod(0o755)

    def add_host(self, init="none", bind=()):
        """Their names are npu1, npu2 and so on."""
        address = netns.address(len(self.hosts))
        name = f"npu{len(self.hosts) + 1}"
        host = self.hosts[name] = self.enter_context(contextlib.closing(SshHost(*bind, init=init)))
        self.switch.add_host(name, address, host.init)
        host.write("/etc/ssh/key", (self.dir / "host").read_text())
        host.write("/etc/ssh/allowed", (self.dir / "user.pub").read_text())
        host.write("/usr/local/bin/vllm", FAKE_VLLM)
        host.sh(_SETUP + _START_SSHD)
        with self.ssh_config.open("a") as config:
            config.write(f"Host {name} {address}\nHostName {address}\nUserKnownHostsFile {self.dir}/known\n")
        return host

    def power_off(self, name, *, orderly=True):
        """Shut a host down, or cut its power. Then no peer sees its connections close."""
        if not orderly:
            self.switch.cut(name)
        self.hosts[name].power_off(orderly=orderly)
        self.switch.cut(name)

    def boot(self, name):
        network = self.switch.reset_host(name, netns.address(list(self.hosts).index(name)))
        self.hosts[name].boot(network.pid)
        self.hosts[name].sh(_START_SSHD)

    def reboot(self, name, *, orderly=True):
        self.power_off(name, orderly=orderly)
        self.boot(name)

    def start(self, command, *words, program=None):
        print(f"\n$ yrnode {shlex.join((command, *words))}", flush=True)
        return subprocess.Popen(
            [*self.desk.prefix, program or self.program, command, PACKAGES, *words],
            cwd=self.dir,
            env={"PATH": f"{self.dir}:/usr/bin:/bin", "HOME": str(self.dir)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *words, code=0, kill_at=None, **options):
        """Return the output. `kill_at`: a text in it, after which the command gets SIGKILL."""
        if is_earlier_release(options.get("program") or self.program) and self.file.exists():
            self._remove_later_keys()
        output = ""
        with self.start(*words, **options) as process:
            try:
                for line in process.stdout:
                    print(line, end="", flush=True)
                    output += line
                    if kill_at and kill_at in line:
                        process.kill()
                assert process.wait() == (-9 if kill_at else code), output
            finally:
                process.kill()
        return output

    def _remove_later_keys(self):
        file = self.read_file()
        if file != (earlier := file.for_earlier_release()):
            self.file.write_text(str(earlier))

    def build_command(self, *words):
        """For the running cluster, as the operator types it in the site's directory."""
        variables = (f"PATH={self.dir}:/usr/bin:/bin", f"HOME={self.dir}", "YRNODE_CONFIG=cluster.yaml")
        return [*self.desk.prefix, "env", "-i", *variables, self.program, *words]

    def operate(self, *words, code=0):
        argv = self.build_command(*words)
        done = subprocess.run(argv, cwd=self.dir, input="", capture_output=True, text=True, check=False)
        assert done.returncode == code, (done.stdout[-2000:], done.stderr)
        return done

    def deploy(self, *words, **options):
        # An earlier release lacks this option.
        defaults = [] if options.get("program") else [SHORT_TRAFFIC_CHECK]
        return self.run("deploy", "cluster.yaml", "--yes", "--timeout=4m", *defaults, *words, **options)

    def write_file(self, changes=None):
        """The cheapest cluster: a replica `on-HOST` on each host, no cache, and the relay as the only router."""
        nodes = {name: {"address": netns.address(index)} for index, name in enumerate(self.hosts)}
        groups = {f"on-{name}": {"ranks": {name: 1}, "model": MODEL} for name in nodes}
        place = {"nodes": list(nodes), "address": ADDRESS} if len(nodes) > 1 else {"node": "npu1"}
        file = {
            "cluster": "prod",
            "nodes": nodes,
            "etcd": {"tls": "/etc/yrnode/certs", "nodes": list(nodes)[: 3 if len(nodes) >= 3 else 1]},
            "datasystem": False,
            "groups": groups,
            "router": {"kind": "relay", "groups": list(groups), **place},
            **NO_KEY,
        }
        self.file.write_text(json.dumps(file))
        self.change(changes or {})

    def read_file(self):
        return ClusterFile.parse(self.file.read_text())

    def change(self, changes):
        self.file.write_text(str(self.read_file().changed(changes)))

    def read_key(self):
        """Return the API key that `init` has generated, or an empty string."""
        script = self.dir / "cluster.key.sh"
        return script.read_text().strip().partition("=")[2] if script.exists() else ""

    @property
    def headers(self):
        key = self.read_key()
        return {"Content-Type": "application/json", **({"Authorization": f"Bearer {key}"} if key else {})}

    def run_printed_request(self, output):
        """Run the request that a deployment has printed, and return the response."""
        (command,) = (line for line in output.splitlines() if line.startswith("  curl "))
        argv = [*self.desk.prefix, "bash", "-c", command]
        return json.loads(subprocess.check_output(argv, env={"PATH": "/usr/bin:/bin"}, timeout=scale(60)))

    def complete(self, output):
        """Send a request to the URL with which a deployment has ended."""
        model, _, url = output.strip().rpartition("for clients: model ")[2].rpartition(" at ")
        body = json.dumps({"model": model, "prompt": "hello", "max_tokens": 4, "ignore_eos": True}).encode()
        request = urllib.request.Request(f"{url}/completions", body, self.headers)
        with (
            self.desk.entered(),
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer,
        ):
            return json.load(answer)["usage"]["completion_tokens"]

    @contextlib.contextmanager
    def unchanged(self):
        before = [host.fingerprint() for host in self.hosts.values()]
        yield
        for host, (files, *processes) in zip(self.hosts.values(), before, strict=True):
            now = host.fingerprint()
            assert (now[0] ^ files, *now[1:]) == (set(), *processes), (now[0] ^ files, now[1:], processes)
