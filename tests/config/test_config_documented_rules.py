"""A file that breaks a rule from a document gets a warning, and waits for the nodes that would reject it."""

from pathlib import Path

import pytest

from tests.config.test_config_faults import FILE, HEAD, PAIR
from yrnode.config.load import parse_cluster_file
from yrnode.programs import specs

LARGER_PREFILL = """\
  q: {ranks: {n0: 1}, model: m, role: producer, tensor_parallel: 2, port: 7000, devices: {n0: [2, 3]},
      kv_connector: {mooncake: {kv_port: 31000}}}
router: {node: n0, script: /proxy.py, prefill: [p, q], decode: d}
"""
FILES = {
    "4: datasystem.remote_h2d: it needs huge pages": FILE + "datasystem: {remote_h2d: [0]}",
    '4: env.HCCL_IF_BASE_PORT: "80" is not a valid HCCL port': FILE + "env: {HCCL_IF_BASE_PORT: 80}",
    '6: env.HCCL_IF_BASE_PORT: "auto" is not a valid HCCL port': HEAD + PAIR + "env: {HCCL_IF_BASE_PORT: auto}",
    '4: env.DS_HOST_ACL_SIZE: "1G" is out': FILE + "env: {DS_D2H_MEMCPY_POLICY: ffts, DS_HOST_ACL_SIZE: 1G}",
    "4: env.DS_HOST_ACL_SIZE: ffts stages": FILE + "env: {DS_D2H_MEMCPY_POLICY: ffts, DS_HOST_ACL_SIZE: 0}",
    "5: groups.d.kv_connector.mooncake: groups.p.kv_connector has none": HEAD + PAIR.replace("mooncake: {}", "", 1),
    "6: groups.q.tensor_parallel: q and p differ in tensor_parallel": HEAD + PAIR + LARGER_PREFILL,
}


@pytest.mark.parametrize(("line", "text"), FILES.items(), ids=list(FILES))
def test_a_rule_from_a_document_only_warns(line: str, text: str) -> None:
    file = parse_cluster_file(text.encode(), "c.yaml", Path("/"))
    (warning,) = file.warnings
    assert warning.startswith(f"c.yaml:{line}")
    hosts = specs.create_hosts(file.cluster, list(file.cluster.nodes), {})
    assert {spec.group for host in hosts for spec in specs.build_specs(host)} >= file.cluster.groups.keys()
