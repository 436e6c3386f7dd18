"""Unexpected variables are dropped and reported, unless the cluster file or env_from sets them."""

from __future__ import annotations

import platform
from pathlib import Path

import pytest

from tests.programs.conftest import CALLER, HostOf, by_name
from tests.support.exits import explain_exit
from yrnode.model.cause import Reason
from yrnode.model.errors import UsageError
from yrnode.process.exit import ProcessExit
from yrnode.programs.host_checks import describe_variables

LINK = "tcp://10.0.0.2:8000"
UNWANTED = {
    "ETCD_NAME": "x",
    "ETCDCTL_ENDPOINTS": "http://x:1",
    "ETCD_PORT": LINK,
    "VLLM_PORT": LINK,
    "HF_TOKEN": "secret",
}
FILE = """
cluster: c
nodes: {{n0: {{address: 10.0.0.1}}}}
env_from: [{script}]
env: {{{env}}}
groups: {{serve: {{ranks: {{n0: 1}}, model: m, unset: [{unset}]}}}}
router: {{node: n0, kind: command, argv: /bin/sh}}
"""


def text(tmp_path: Path, script: str = "", env: str = "", unset: str = "") -> str:
    path = tmp_path / "set.sh"
    path.write_text(script)
    return FILE.format(script=path, env=env, unset=unset)


def test_variables_of_yrnode_are_dropped_and_reported(create_host: HostOf, tmp_path: Path) -> None:
    host = create_host(text(tmp_path), caller={**CALLER, **UNWANTED})
    specs = by_name(host).values()
    assert not [(spec.name, name) for spec in specs for name in spec.env if name in UNWANTED]
    (line,) = describe_variables(host, specs)
    names = "ETCDCTL_ENDPOINTS, ETCD_NAME, ETCD_PORT, HF_TOKEN, VLLM_PORT"
    assert f": {names}; " in line
    quiet = create_host(text(tmp_path))
    assert describe_variables(quiet, by_name(quiet).values()) == []


def test_variables_of_env_from_are_only_for_ranks_and_the_router(create_host: HostOf, tmp_path: Path) -> None:
    script = "export ETCD_NAME=x VLLM_PORT=30000 HF_TOKEN=secret\n"
    host = create_host(text(tmp_path, script), caller={**CALLER, "HF_TOKEN": "other"})
    specs = by_name(host)
    for name in ("rank/serve/0", "router"):
        assert (specs[name].env["ETCD_NAME"], specs[name].env["VLLM_PORT"]) == ("x", "30000")
    for name in ("etcd", "worker"):
        assert not {"ETCD_NAME", "VLLM_PORT", "HF_TOKEN"} & specs[name].env.keys()
    (line,) = describe_variables(host, specs.values())
    assert line.startswith("env_from sets ETCD_NAME: ")
    assert "etcd does not" in line


@pytest.mark.parametrize("value", [LINK, "x", "80.5", "-1"])
def test_an_invalid_port_from_a_script_is_rejected_with_its_line(
    create_host: HostOf, tmp_path: Path, value: str
) -> None:
    script = f"# of the platform\nexport A=1\nexport VLLM_PORT={value}\nexport MY_VLLM_PORT=1\n"
    with pytest.raises(UsageError) as caught:
        by_name(create_host(text(tmp_path, script)))
    (line,) = caught.value.lines
    assert line.startswith(f'env_from: {tmp_path}/set.sh:3: VLLM_PORT is "{value}"')
    assert line.endswith("remove it, or set unset: [VLLM_PORT] in groups.serve")
    # Both ways to correct it work.
    assert "VLLM_PORT" not in by_name(create_host(text(tmp_path, script, unset="VLLM_PORT")))["rank/serve/0"].env
    own = by_name(create_host(text(tmp_path, script, env="VLLM_PORT: 30000")))["rank/serve/0"].env
    assert own["VLLM_PORT"] == "30000"


def test_an_invalid_port_from_an_expanded_variable_is_rejected(create_host: HostOf, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r'groups\.serve\.env: VLLM_PORT is ""'):
        by_name(create_host(text(tmp_path, env='VLLM_PORT: "${VLLM_PORT}"'), caller={**CALLER, **UNWANTED}))


@pytest.mark.parametrize(("machine", "expected"), [("x86_64", None), ("aarch64", "arm64")])
def test_etcd_34_gets_the_variable_that_it_requires_on_aarch64(
    create_host: HostOf, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: str, expected: str | None
) -> None:
    monkeypatch.setattr(platform, "machine", lambda: machine)
    specs = by_name(create_host(text(tmp_path)))
    assert specs["etcd"].env.get("ETCD_UNSUPPORTED_ARCH") == expected
    assert "ETCD_UNSUPPORTED_ARCH" not in specs["worker"].env
    line = "etcd on unsupported platform without ETCD_UNSUPPORTED_ARCH=arm64 set"
    assert explain_exit("etcd", ProcessExit(code=1), False, [line]).reason is Reason.CONFIGURATION


@pytest.mark.parametrize(
    ("connector", "names", "is_reported"),
    [
        ("MooncakeConnectorV1", ["NIXL"], True),
        ("MooncakeConnectorV1", ["NIXL", "MOONCAKE"], False),
        ("NixlConnector", ["NIXL"], False),
    ],
)
def test_a_timeout_that_mooncake_ignores_is_reported(
    create_host: HostOf, tmp_path: Path, connector, names, is_reported
) -> None:
    file = text(tmp_path, env=", ".join(f"VLLM_{name}_ABORT_REQUEST_TIMEOUT: 540" for name in names))
    host = create_host(
        file.replace("model: m", f"model: m, args: {{kv-transfer-config: {{kv_connector: {connector}}}}}")
    )
    lines = describe_variables(host, by_name(host).values())
    assert any("set VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT" in line for line in lines) is is_reported
