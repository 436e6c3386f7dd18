"""The import of the etcd3 package, which needs environment variables that no child process may inherit."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.store.conftest import FAST
from tests.support.etcd import Etcd, free_port
from tests.support.waiting import scale
from yrnode.config.load import load_cluster
from yrnode.model.errors import UsageError
from yrnode.store.connect import check_client_settings, connect
from yrnode.store.etcd import Store
from yrnode.store.etcd3_client import SWITCHES, GrpcTransport
from yrnode.store.http_transport import HttpTransport

FILE = "cluster: c\nnodes: {n0: {address: 127.0.0.1}}\ngroups: {serve: {ranks: {n0: 1}, model: /m}}\n"


def run(code: str, **env: str) -> subprocess.CompletedProcess[str]:
    clean = {name: value for name, value in os.environ.items() if name not in SWITCHES}
    words = [sys.executable, "-c", code]
    return subprocess.run(words, env={**clean, **env}, capture_output=True, text=True, timeout=scale(60), check=False)


def test_the_import_leaves_no_variables_for_child_processes() -> None:
    done = run(
        "import os, subprocess\n"
        "from yrnode.store.etcd3_client import SWITCHES, import_etcd3\n"
        "import_etcd3()\n"
        "from google.protobuf.internal import api_implementation\n"
        "print(api_implementation.Type())\n"
        "child = subprocess.run(['env'], capture_output=True, text=True).stdout\n"
        "print([name for name in SWITCHES if name in child or name in os.environ])\n"
    )
    assert (done.stdout, done.stderr) == ("python\n[]\n", "")


def test_a_forked_child_gets_no_threads_of_grpc() -> None:
    done = run(
        "import os\n"
        "from yrnode.store.etcd3_client import import_etcd3\n"
        "channel = import_etcd3().grpc.insecure_channel('127.0.0.1:1')\n"
        "if not os.fork():\n"
        "    os._exit(len(os.listdir('/proc/self/task')))\n"
        "print(os.waitstatus_to_exitcode(os.wait()[1]))\n"
    )
    assert done.stdout == "1\n"


def test_variables_of_the_caller_are_restored_after_the_import() -> None:
    code = (
        "import os\n"
        "from yrnode.store.etcd3_client import import_etcd3\n"
        "import_etcd3()\n"
        "print(os.environ['PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION'])\n"
    )
    assert run(code, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION="upb").stdout == "upb\n"


@pytest.mark.parametrize("missing", ["etcd3", "grpc"])
def test_a_missing_package_is_reported_in_one_line(tmp_path: Path, missing: str) -> None:
    file = tmp_path / "cluster.yaml"
    file.write_text(FILE + "etcd: {client: etcd3}\n")
    code = (
        f"import sys; sys.modules[{missing!r}] = None\n"
        "from yrnode.cli.main import main\n"
        f"sys.exit(main(['check', '--config', {str(file)!r}]))\n"
    )
    done = run(code)
    assert done.returncode == 2
    assert done.stderr.startswith("etcd.client: etcd3 cannot be imported here (")
    assert done.stderr.endswith("); install yrnode[etcd3], or set it to gateway\n")
    assert done.stderr.count("\n") == 1


async def test_the_cluster_file_chooses_the_client(tmp_path: Path) -> None:
    for text, kind in (
        ("", HttpTransport),
        ("etcd: {client: gateway}\n", HttpTransport),
        ("etcd: {client: etcd3}\n", GrpcTransport),
    ):
        file = tmp_path / "cluster.yaml"
        file.write_text(FILE + text)
        cluster = load_cluster(str(file))
        check_client_settings(cluster)
        store = connect(cluster)
        assert type(store._transport) is kind
        await store.close()
    file.write_text(FILE + "etcd: {client: grpc}\n")
    with pytest.raises(UsageError, match=r"etcd\.client"):
        load_cluster(str(file))


async def test_proxies_of_the_environment_are_ignored(
    monkeypatch: pytest.MonkeyPatch, etcd: Etcd, prefix: str
) -> None:
    for name in ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("no_grpc_proxy", raising=False)
    store = Store(GrpcTransport([etcd.url], **FAST))
    try:
        await store.put(prefix, b"1")
    finally:
        await store.close()
