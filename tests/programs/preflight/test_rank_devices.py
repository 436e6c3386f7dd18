"""The NPUs of a rank: their order and number, and the ports that Mooncake takes for them."""

import pytest

from docs.reference import DSCLI_OF_EACH_GENERATION
from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities
from yrnode.programs.vllm.preflight.rank_devices import check_rank_devices
from yrnode.programs.vllm.preflight.rank_network import check_mooncake_ports

PAIR = """groups:
  p: {ranks: {n0: 1}, model: m, role: producer, peer: d, kv_connector: {mooncake: {kv_port: PORT}}}
  d: {ranks: {n0: 1}, model: m, role: consumer, peer: p, kv_connector: {mooncake: {kv_port: 40000}}, port: 6700,
      devices: {n0: [DEVICE]}}
"""


def create_group(tmp_path, keys):
    return create_context(tmp_path, CLUSTER.replace("model: m", f"model: m, {keys}"))


@pytest.mark.parametrize(("mode", "expected"), [("external", ["2,7", "0,3"]), ("headless", ["0,2,3,7"])])
def test_a_server_gets_its_devices_in_ascending_order(tmp_path, mode, expected):
    context = create_group(tmp_path, f"mode: {mode}, devices: {{n0: [7, 2, 3, 0]}}")
    assert [spec.env["ASCEND_RT_VISIBLE_DEVICES"] for spec in context.specs if spec.group] == expected


@pytest.mark.parametrize(
    ("keys", "severities", "words"),
    [
        ("args: {pipeline-parallel-size: 2, nnodes: 1}", [], ""),
        ("args: {pipeline-parallel-size: 2}, nodes: {n0: {args: {pipeline-parallel-size: 2}}}", [], ""),
        ("args: {nnodes: 2}, nodes: {n0: {args: {nnodes: false}}}", [], ""),
        ("nodes: {n0: {args: {pipeline-parallel-size: 2}}}", ["blocker"], "uses 4 NPUs, and it gets 2"),
        ("nodes: {n0: {args: {prefill_context_parallel_size: 3}}}", ["blocker"], "uses 6 NPUs"),
        ("args: {pipeline-parallel-size: 2}, nodes: {n0: {args: {pipeline-parallel-size: false}}}", ["warning"], "2"),
        ("args: {nnodes: 2}", ["blocker"], "nnodes: 2"),
        ("nodes: {n0: {args: {nnodes: 4}}}", ["blocker"], "nnodes: 4"),
    ],
)
def test_flags_that_need_other_devices(tmp_path, keys, severities, words):
    found = check_rank_devices(create_group(tmp_path, keys))
    assert list_severities(found) == severities
    assert all(words in finding.message for finding in found)


@pytest.mark.parametrize(
    ("port", "used", "present", "advice"),
    [
        (30000, 7, 7, ""),
        (27999, 1, 1, "use 28000 or higher for groups.p.kv_connector.mooncake.kv_port"),
        (30000, 8, 0, "use 36000 or higher for groups.p.kv_connector.mooncake.kv_port"),
        (35999, 1, 15, "use 36000 or higher for groups.p.kv_connector.mooncake.kv_port"),
        (36000, 15, 15, ""),
    ],
)
def test_ports_in_the_range_of_mooncake(tmp_path, port, used, present, advice):
    (tmp_path / "dev").mkdir()
    (tmp_path / f"dev/davinci{present}").touch()
    (tmp_path / "dev/davinci_manager").touch()
    groups = PAIR.replace("PORT", str(port)).replace("DEVICE", str(used))
    text = "".join(groups if line.startswith("groups") else line for line in CLUSTER.splitlines(keepends=True))
    text = text.replace("datasystem: {", "datasystem: {coordinator_port: 18482, ")
    (found,) = check_mooncake_ports(create_context(tmp_path, text, root=tmp_path))
    assert (found.severity, found.advice) == ("warning" if advice else "good", advice)


@pytest.mark.parametrize(("dscli", "is_named"), list(zip(DSCLI_OF_EACH_GENERATION, (True, False), strict=True)))
def test_the_default_port_of_a_coordinator_is_in_the_range_of_16_npus(tmp_path, dscli, is_named):
    groups = PAIR.replace("PORT", "36000").replace("DEVICE", "15")
    text = "".join(groups if line.startswith("groups") else line for line in CLUSTER.splitlines(keepends=True))
    (found,) = check_mooncake_ports(create_context(tmp_path, text.replace("bin: {", f"bin: {{dscli: {dscli}, ")))
    assert ("datasystem.coordinator_port" in found.advice) is is_named


def test_the_range_does_not_matter_without_mooncake(tmp_path):
    assert check_mooncake_ports(create_group(tmp_path, "port: 21000")) == []
