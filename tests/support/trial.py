"""Run the commands of docs/tutorials/trial.md beside prefill and decode that scripts have started on two hosts."""

import contextlib
import ctypes
import json
import os
import shlex
import shutil
import subprocess
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path

from tests.cli.test_cli_collect import read_archive
from tests.docs.test_docs_first_steps import list_commands
from tests.programs.preflight.test_ascend_versions import A2
from tests.support import netns
from tests.support.ascend import PROXY
from tests.support.etcd import ETCD
from tests.support.node import open_url
from tests.support.pages import ROOT
from tests.support.ssh_site import PACKAGES, VENV, SshSite
from tests.support.steady_client import SteadyClient
from tests.support.waiting import scale, wait_until
from yrnode.programs.vllm.client.engine_metrics import parse_engine_metrics
from yrnode.programs.vllm.preflight.ascend_versions import CANN_SCRIPTS, DRIVER_INFO

IMPORT, CHECK, VERIFY, COLLECT, _CHECK_WITH_CONTAINER = list_commands("docs/tutorials/trial.md", blocks_only=True)
PREFILL, DECODE = netns.address(0), netns.address(1)
ROUTER = f"http://{PREFILL}:8000"
LOG = COLLECT.split()[-1]
SECRET = "hush-of-the-script"
NPU = "/dev/davinci1"
NPU_TABLE = A2.replace("Alarm", "OK   ")
"""Its device 1 is busy."""
OPEN_NPU_AT_IMPORT = f"""
import contextlib, sys

class Driver:
    def find_spec(self, name, *_):
        if name in ("vllm.entrypoints", "yrnode.fake_vllm"):
            with contextlib.suppress(PermissionError):
                open("{NPU}").close()

sys.meta_path.insert(0, Driver())
"""
_IN_OPEN = 0x20


@dataclass(frozen=True)
class Installation:
    """`vllm`: its command. With `flags` and `env`, a decode rank must die of an ordinary prompt.
    `directories`: the hosts need them."""

    vllm: list
    python: Path
    proxy: Path
    model: Path
    flags: str = ""
    env: dict = field(default_factory=dict)
    directories: tuple = ()


def run_trial(installation):
    with SshSite(None) as site:
        hosts = {address: prepare_host(site, installation) for address in (PREFILL, DECODE)}
        watches = [site.enter_context(watch_npu(host)) for host in hosts.values()]
        site.enter_context(print_logs_after_failure(hosts))
        start_scripts(site, hosts, installation)
        assert all(watch.read() for watch in watches), "the watch must notice that a rank opens its NPU"
        for host in hosts.values():
            install_driver_tools(host)
        before = list_files_and_processes(hosts)
        assert (DECODE, LOG) in before
        own_files = set(site.dir.rglob("*"))

        with site.desk.entered(), SteadyClient(ROUTER, stream_tokens=8, prefix="a request", period_s=0.5) as client:
            results = follow_tutorial(site, installation)

        client.assert_nothing_lost()
        print(f"{client.sent} requests, none lost")
        # The sessions of sshd end a moment after their commands.
        wait_until(
            lambda: list_files_and_processes(hosts) == before, 20, lambda: list_files_and_processes(hosts) ^ before
        )
        assert [watch.read() for watch in watches] == [None, None]
        (archive,) = set(site.dir.rglob("*")) - own_files - {site.file}
        check_archive(read_archive(archive))
        check_results(results)

        # Decode would not have survived an ordinary prompt.
        assert request(site, f"http://{DECODE}:6600/health") is not None
        request(site, f"http://{DECODE}:6600/v1/completions", "an ordinary prompt")
        wait_until(lambda: request(site, f"http://{DECODE}:6600/health") is None, 120)


def follow_tutorial(site, installation):
    """Return the results of `check`, of `check` with a corrected file, of `verify` and of `collect`."""
    assert run_command(site, IMPORT.replace("10.0.0.", PREFILL.removesuffix("1"))).returncode == 0
    site.change({"bin.vllm": installation.vllm})
    blocked = run_command(site, f"{CHECK} {PACKAGES}")
    # With a cache, the checks also run the datasystem's programs, which must leave no logs.
    site.change({"etcd.data_dir": "/var/lib/new-etcd", "datasystem": {"shared_memory": "64MB"}})
    return [
        blocked,
        *(run_command(site, f"{command} {PACKAGES}") for command in (f"{CHECK} --quick", VERIFY, COLLECT)),
    ]


def check_results(results):
    assert [result.returncode for result in results] == [1, 0, 0, 0]
    blocked, corrected, verified, _ = (result.stdout for result in results)
    assert blocked.endswith("would be blocked by: etcd data; keep the old deployment running\n")
    lines = (
        "expected  NPUs: p0, d0: devices in use: 1\n",
        f"expected  ports: p0: port {PREFILL}:8000 (router.port) is in use by pid",
        "warning   deploy: the deployment creates a CA in",
        "good      driver: p0, d0: 25.5.0",
        "good      vLLM for decode: d0: vLLM accepts",
    )
    assert [line for line in lines if line not in blocked] == []
    assert [advice for advice in ("stop that process", "stop the process", "move it away") if advice in blocked] == []
    summary = corrected.splitlines()[-1]
    assert [text for text in ("not checked: ", "vLLM for prefill", "vLLM for decode") if text not in summary] == []
    rows = [line.split()[:3] for line in verified.splitlines() if line.startswith("rank/")]
    assert rows[:2] == [["rank/prefill/0", "ok", "ok"], ["rank/decode/0", "ok", "ok"]]
    assert "completion through the router: ok" in verified


def check_archive(files):
    for node, rank in (("p0", "rank/prefill/0"), ("d0", "rank/decode/0")):
        assert files[f"{node}/host/npu-smi"] == NPU_TABLE
        assert "devices in use: 1" in [finding["message"] for finding in json.loads(files[f"{node}/findings.json"])]
        assert "-i 1 -link -g\nlink status: UP" in files[f"{node}/host/hccn_tool"]
        assert "Version=25.5.0" in files[f"{node}/host/ascend-files"]
        assert "VLLM::EngineCore" in files[f"{node}/host/engine-processes"]
        assert parse_engine_metrics(files[f"{node}/{rank}/metrics"].encode()).tokens > 0
        assert "?probe=yrnode" in files[f"{node}/log{LOG}"]
        assert "HF_TOKEN" in files[f"{node}/cluster.yaml"]
    assert [name for name, text in files.items() if SECRET in text or "PRIVATE KEY" in text] == []


def run_command(site, command):
    """Run it in a shell of the operator's machine."""
    done = subprocess.run(
        [*site.desk.prefix, "sh", "-c", f"exec 2>&1; {command}"],
        cwd=site.dir,
        env={"PATH": f"{site.dir}:{VENV}/bin:/usr/bin:/bin", "HOME": str(site.dir), "TMPDIR": str(site.dir)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        timeout=scale(600),
        check=False,
    )
    print(f"\n$ {command}\n{done.stdout}", flush=True)
    return done


def prepare_host(site, installation):
    host = site.add_host(bind=installation.directories)
    host.write_program("/usr/local/bin/vllm", f'exec {shlex.join(installation.vllm)} "$@"')
    host.write("/srv/driver/sitecustomize.py", OPEN_NPU_AT_IMPORT)
    for path in (NPU, *CANN_SCRIPTS):
        host.write(path, "")
    host.sh(f"ln -sf {ETCD} /usr/local/bin/etcd; chown guest: {NPU}; chmod 660 {NPU}")
    # In an empty home directory, each file of the trial would be new.
    host.sh("mkdir /home/root; sed -i '/^root:/s|:/root:|:/home/root:|' /etc/passwd")
    return host


def install_driver_tools(host):
    host.write_program("/usr/local/bin/npu-smi", f"printf %s {shlex.quote(NPU_TABLE)}")
    host.write_program("/usr/local/Ascend/driver/tools/hccn_tool", "echo link status: UP")
    host.write(DRIVER_INFO, "Version=25.5.0\n")


def build_rank_script(installation, address, role):
    sizes = {"dp_size": 1, "tp_size": 1}
    connector = {"kv_connector": "MooncakeConnectorV1", "kv_role": role, "kv_port": "30000"}
    connector["kv_connector_extra_config"] = {"use_ascend_direct": True, "prefill": sizes, "decode": sizes}
    env = {"HCCL_IF_IP": address, "VLLM_HOST_IP": address, "GLOO_SOCKET_IFNAME": "eth0", "HF_TOKEN": SECRET}
    env |= {"ASCEND_RT_VISIBLE_DEVICES": 1, "PYTHONPATH": "/srv/driver", **installation.env}
    return "".join(f"export {name}={value}\n" for name, value in env.items()) + (
        f"vllm serve {installation.model} --host 0.0.0.0 --port 6600 --served-model-name demo --max-model-len 8192 "
        f"{installation.flags} --kv-transfer-config '{json.dumps(connector)}'\n"
    )


def start_scripts(site, hosts, installation):
    """The operator's machine gets a copy of each."""

    def start(address, name, script):
        (site.dir / address).mkdir(exist_ok=True)
        (site.dir / address / f"{name}.sh").write_text(script)
        hosts[address].write(f"/srv/{name}.sh", script)
        hosts[address].sh(f"cd /srv; setsid bash {name}.sh </dev/null >/var/log/{name}.log 2>&1 &")

    urls = f"--listen-client-urls http://{PREFILL}:2379 --advertise-client-urls http://{PREFILL}:2379"
    start(PREFILL, "etcd", f"etcd --data-dir /var/lib/old-etcd {urls}\n")
    start(PREFILL, "vllm", build_rank_script(installation, PREFILL, "kv_producer"))
    start(DECODE, "vllm", build_rank_script(installation, DECODE, "kv_consumer"))
    servers = (f"{PREFILL}:2379", f"{PREFILL}:6600", f"{DECODE}:6600")
    wait_until(lambda: all(request(site, f"http://{server}/health") is not None for server in servers), 600)
    shutil.copy(installation.proxy, site.dir / PROXY)
    hosts[PREFILL].write(f"/srv/{PROXY}", installation.proxy.read_text())
    backends = f"--prefiller-hosts {PREFILL} --prefiller-ports 6600 --decoder-hosts {DECODE} --decoder-ports 6600"
    start(PREFILL, "proxy", f"{installation.python} {PROXY} --host {PREFILL} --port 8000 {backends}\n")
    wait_until(lambda: request(site, f"{ROUTER}/v1/completions", "the first request"), 300)


def request(site, url, prompt=None):
    """Return the body of the answer, or None after an error."""
    body = prompt and json.dumps({"model": "demo", "prompt": prompt, "max_tokens": 2}).encode()
    message = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with site.desk.entered(), contextlib.suppress(OSError), open_url(message, timeout=scale(30)) as answer:
        return answer.read()
    return None


@contextlib.contextmanager
def print_logs_after_failure(hosts):
    try:
        yield
    except BaseException:
        for host in hosts.values():
            print(host.sh("tail -v -n 60 /var/log/*.log"))
        raise


@contextlib.contextmanager
def watch_npu(host):
    """Yield a file that has new content whenever a process has opened the host's NPU."""
    libc = ctypes.CDLL(None)
    with open(libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC), "rb", buffering=0) as events:
        assert libc.inotify_add_watch(events.fileno(), f"/proc/{host.init}/root{NPU}".encode(), _IN_OPEN) > 0
        yield events


def list_files_and_processes(hosts):
    """Without the directories in which a host sees the work of other tests."""
    places = "/dev /etc /home/root /models /opt /run /srv /tmp /usr /var"
    files = f"ls -A /; find {places} -maxdepth 3 -path /var/cache -prune -o -path {ROOT} -prune -o -print"
    script = f"{files}; exec ps -N -p $$ -o pid=,args="
    return {(address, line) for address, host in hosts.items() for line in host.sh(script).splitlines()}
