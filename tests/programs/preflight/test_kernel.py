"""Memory, ports, interfaces, clock, file systems and variables of ranks."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.programs.preflight.contexts import CLUSTER, create_context, list_severities
from yrnode.config.ports import PortUsage
from yrnode.model.memory import MemoryStatus
from yrnode.model.spec import NIC_PLACEHOLDER
from yrnode.programs.base.preflight import clock_sync, file_systems, network, ports
from yrnode.programs.datasystem import etcd_preflight
from yrnode.programs.datasystem import preflight_memory as memory
from yrnode.programs.vllm.preflight import kv_settings, rank_memory, rank_network

MIB = 1024**2
GIB = 1024**3


# memory

MEMINFO = """MemTotal:       1000000000 kB
MemAvailable:    {available} kB
HugePages_Total:  {total}
HugePages_Free:   {free}
HugePages_Rsvd:        0
HugePages_Surp:        0
Hugepagesize:       2048 kB
"""


def test_the_advice_has_the_number_of_huge_pages() -> None:
    # 512000 MB in pages of 2 MiB. Of the existing 100 pages, 10 are in use.
    seen = MemoryStatus(90 * 2 * MIB, 100 * 2 * MIB, "huge pages")
    found = memory.evaluate_huge_pages(512000 * MIB, seen, 2 * MIB, 900 * GIB)
    assert found.severity == "blocker"
    assert found.message == "90 huge pages of 2 MiB free"
    assert found.needed == "256000 for datasystem.shared_memory"
    assert found.advice == "echo 256010 > /proc/sys/vm/nr_hugepages"
    # There is not enough memory for more pages.
    assert "1024 MiB" in memory.evaluate_huge_pages(512000 * MIB, seen, 2 * MIB, GIB).advice
    enough = MemoryStatus(512000 * MIB, 512000 * MIB, "huge pages")
    assert memory.evaluate_huge_pages(512000 * MIB, enough, 2 * MIB, 0).severity == "good"
    # There are enough, but ten of them are in use.
    taken = MemoryStatus(enough.free_bytes - 20 * MIB, enough.total_bytes, "huge pages")
    found = memory.evaluate_huge_pages(512000 * MIB, taken, 2 * MIB, 900 * GIB)
    assert (found.severity, found.blocks_start) == ("warning", False)
    assert found.advice == "stop the processes that use huge pages, or echo 256010 > /proc/sys/vm/nr_hugepages"


@given(st.integers(1, 2**40), st.integers(0, 2**20), st.integers(0, 2**20))
def test_the_advice_helps(size: int, free: int, used: int) -> None:
    page = 2 * MIB
    found = memory.evaluate_huge_pages(
        size, MemoryStatus(free * page, (free + used) * page, "huge pages"), page, 2**50
    )
    assert (found.severity == "blocker") is ((free + used) * page < size) is found.blocks_start
    if found.severity != "good":
        total = int(found.advice.split("echo ")[1].split()[0])
        seen = MemoryStatus((total - used) * page, total * page, "huge pages")
        assert memory.evaluate_huge_pages(size, seen, page, 2**50).severity == "good"
    else:
        assert free * page >= size


@pytest.mark.parametrize(
    ("free", "total", "verdict", "cure"),
    [
        (200, 400, "good", ""),
        (99, 400, "warning", "stop the processes that use the memory"),
        (10, 50, "blocker", "container more"),
    ],
)
def test_plain_memory(free: int, total: int, verdict: str, cure: str) -> None:
    found = memory.evaluate_plain_memory(100 * MIB, MemoryStatus(free * MIB, total * MIB, "MemAvailable"))
    assert found.severity == verdict
    assert cure in found.advice


def test_the_memory_of_vllms_queues() -> None:
    # Docker's default of 64 MB, and one rank with 16 devices.
    found = rank_memory.evaluate_queue_memory([16], 64 * MIB)
    assert found.severity == "warning"
    assert found.needed == "up to 4000 MiB for the ranks' queues"
    assert "--shm-size=5g" in found.advice
    assert rank_memory.evaluate_queue_memory([16], 4000 * MIB).severity == "good"
    assert rank_memory.evaluate_queue_memory([], 0).severity == "good"


def meminfo(root: Path, **numbers: int) -> None:
    (root / "proc").mkdir(exist_ok=True)
    (root / "proc/meminfo").write_text(MEMINFO.format(**numbers))
    (root / "dev/shm").mkdir(parents=True, exist_ok=True)


def test_memory_of_a_host(tmp_path: Path) -> None:
    root = tmp_path / "root"
    root.mkdir()
    meminfo(root, available=65536, total=0, free=0)
    assert list_severities(memory.check_memory(create_context(tmp_path, root=root)))[0] == "good"
    meminfo(root, available=65535, total=0, free=0)
    assert list_severities(memory.check_memory(create_context(tmp_path, root=root)))[0] == "warning"
    # The limit of the container.
    meminfo(root, available=10**8, total=0, free=0)
    group = root / "sys/fs/cgroup"
    group.mkdir(parents=True)
    (root / "proc/self").mkdir()
    (root / "proc/self/cgroup").write_text("0::/\n")
    (root / "proc/self/mountinfo").write_text("30 25 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup rw\n")
    (group / "memory.max").write_text(str(50 * MIB))
    (group / "memory.current").write_text("0")
    found = memory.check_memory(create_context(tmp_path, root=root))[0]
    assert found.severity == "blocker"
    assert "memory limit of the control group" in found.message
    huge = CLUSTER.replace("shared_memory: 64MB", "shared_memory: 64MB, huge_pages: true")
    meminfo(root, available=10**8, total=40, free=31)
    found = memory.check_memory(create_context(tmp_path, huge, root=root))[0]
    assert (found.name, found.severity, found.needed) == ("huge pages", "warning", "32 for datasystem.shared_memory")
    meminfo(root, available=10**8, total=31, free=31)
    found = memory.check_memory(create_context(tmp_path, huge, root=root))[0]
    assert (found.severity, found.blocks_start) == ("blocker", True)
    meminfo(root, available=10**8, total=40, free=32)
    assert memory.check_memory(create_context(tmp_path, huge, root=root))[0].severity == "good"
    # Used by the running node itself.
    running = create_context(tmp_path, huge, root=root, node_running=True)
    assert set(list_severities(memory.check_memory(running) + rank_memory.check_queue_memory(running))) == {
        "not here"
    }
    # The kernel does not report it.
    (root / "proc/meminfo").unlink()
    assert memory.check_memory(create_context(tmp_path, huge, root=root))[0].severity == "not here"


# ports

USES = [PortUsage(2379, 2379, "etcd's client port", ("etcd",)), PortUsage(40000, 40002, "group serve", ("groups",))]


@pytest.mark.parametrize(
    ("low", "high", "reserved", "cure"),
    [
        (32768, 60999, "", "net.ipv4.ip_local_reserved_ports=40000-40002, or"),
        (32768, 60999, "6600,40001\n", "net.ipv4.ip_local_reserved_ports=6600,40001,40000,40002, or"),
        (32768, 60999, "39000-40002\n", None),
        (50000, 60999, "", None),
        (1024, 60999, "", "=2379,40000-40002, or"),
    ],
)
def test_ports_in_the_ephemeral_range(low: int, high: int, reserved: str, cure: str | None) -> None:
    found = ports.evaluate_port_range(USES, low, high, reserved)
    assert found.severity == ("good" if cure is None else "warning")
    assert (cure or "") in found.advice


@given(st.sets(st.integers(1, 65535), max_size=30))
def test_formatted_port_spans_can_be_parsed(numbers: set[int]) -> None:
    text = ports.format_port_spans(sorted(numbers))
    assert ports.parse_port_spans(text) == numbers


def test_the_range_of_a_host(tmp_path: Path) -> None:
    assert list_severities(ports.check_port_range(create_context(tmp_path, root=tmp_path))) == ["not here"]
    net = tmp_path / "proc/sys/net/ipv4"
    net.mkdir(parents=True)
    (net / "ip_local_port_range").write_text("6000\t7000\n")
    (found,) = ports.check_port_range(create_context(tmp_path, root=tmp_path))
    assert "6600-6601 (group serve)" in found.message
    hccl = [
        PortUsage(60000, 60031, "HCCL of decode", ("groups",)),
        PortUsage(6600, 6600, "group decode", ("groups",)),
    ]
    assert ports.evaluate_port_range(hccl, 5000, 60999, "").message.endswith(
        ": 6600 (group decode), 60000-60031 (HCCL of decode)"
    )


# the interface

HERE = {"lo": ("127.0.0.1",), "eth0": ("10.0.0.1",), "eth1": ("10.0.1.1",), "enp67s0f0np0": ()}


@pytest.mark.parametrize(
    ("nic", "address", "verdict", "words"),
    [
        (None, "10.0.0.1", "good", "eth0 with 10.0.0.1"),
        ("eth0", "10.0.0.1", "good", "eth0 with 10.0.0.1"),
        ("eth0", "10.0.1.1", "blocker", "10.0.1.1 is on eth1"),
        ("ib0", "10.0.0.1", "blocker", "there is no ib0"),
        (None, "10.9.9.9", "warning", "no interface has 10.9.9.9"),
        ("eth1", "10.0.1.1", "warning", "eth1 is down"),
        ("lo", "127.0.0.5", "good", "lo with 127.0.0.5"),
    ],
)
def test_the_network_interface(nic: str | None, address: str, verdict: str, words: str) -> None:
    found = network.evaluate_network_interface("n0", address, nic, HERE, frozenset({"lo", "eth0"}))
    assert (found.severity, found.message) == (verdict, words)


@pytest.mark.parametrize(
    ("env", "wrong"),
    [
        ({}, None),
        ({"HCCL_SOCKET_IFNAME": "eth0", "GLOO_SOCKET_IFNAME": "lo", "HCCL_IF_IP": "10.0.0.1"}, None),
        ({"HCCL_SOCKET_IFNAME": "enp67s0f0"}, None),
        ({"HCCL_SOCKET_IFNAME": "=ib0,ib1", "GLOO_SOCKET_IFNAME": "^docker"}, None),
        ({"VLLM_HOST_IP": "127.0.0.7"}, None),
        ({"HCCL_SOCKET_IFNAME": NIC_PLACEHOLDER, "GLOO_SOCKET_IFNAME": NIC_PLACEHOLDER}, None),
        ({"GLOO_SOCKET_IFNAME": "ib0"}, "GLOO_SOCKET_IFNAME is ib0"),
        ({"HCCL_IF_IP": "10.0.0.2"}, "HCCL_IF_IP is 10.0.0.2"),
    ],
)
def test_interfaces_and_addresses_in_the_variables_of_ranks(env: dict[str, str], wrong: str | None) -> None:
    found = rank_network.evaluate_network_variables({"rank/serve/0": env, "rank/serve/1": env}, HERE)
    assert list_severities(found) == ([] if wrong is None else ["blocker"])
    if wrong:
        assert found[0].message == f"{wrong}, which this host does not have, for rank/serve/0, rank/serve/1"


# the clock


@pytest.mark.parametrize(
    ("sync", "nodes", "verdict"),
    [
        (clock_sync.ClockSync(True, 0.002), 8, "good"),
        (clock_sync.ClockSync(True, 0.9), 8, "warning"),
        (clock_sync.ClockSync(False, 16.0), 8, "warning"),
        (clock_sync.ClockSync(False, 16.0), 1, "good"),
        (None, 8, "not here"),
    ],
)
def test_the_clock(sync: clock_sync.ClockSync | None, nodes: int, verdict: str) -> None:
    found = clock_sync.evaluate_clock_sync(sync, nodes)
    assert found.severity == verdict
    if sync is not None and sync.synchronised:
        assert found.message == (
            "synchronized, estimated error 2 ms" if verdict == "good" else "estimated error 900 ms"
        )


def test_an_unknown_error_of_the_clock_is_not_shown() -> None:
    assert clock_sync.evaluate_clock_sync(clock_sync.ClockSync(True, 0.0), 8).message == "synchronized"


def test_the_kernel_reports_its_clock() -> None:
    read = clock_sync.read_clock_sync()
    if read is None:
        pytest.skip("adjtimex is not allowed here")
    assert 0 <= read.error_s < 100


# file systems

MOUNTS = """22 1 8:1 / / rw - ext4 /dev/vda rw
30 22 0:30 / /data rw,relatime shared:1 - nfs4 server:/x rw
31 22 0:31 / /data/local\\040disk rw - xfs /dev/vdb rw
32 22 0:32 / /run rw - tmpfs tmpfs rw
33 22 0:33 / /run rw - tmpfs tmpfs rw
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/var/lib/none", "ext4"),
        ("/data/a/b", "nfs4"),
        ("/data/local disk/x", "xfs"),
        ("/run/y", "tmpfs"),
        ("/database", "ext4"),
    ],
)
def test_the_file_system_of_a_path(path: str, kind: str) -> None:
    assert file_systems.get_file_system(Path(path), file_systems.parse_mounts(MOUNTS)) == kind


def test_a_remote_file_system_is_a_warning() -> None:
    state, run = Path("/data/state"), Path("/run/y")
    found = file_systems.evaluate_file_systems({"state_dir": (state, "nfs4"), "run_dir": (run, "tmpfs")})
    assert (found.severity, found.message) == ("warning", "state_dir /data/state is on nfs4")
    assert (
        file_systems.evaluate_file_systems({"state_dir": (state, "ext4"), "run_dir": (run, "overlay")}).severity
        == "good"
    )
    assert file_systems.evaluate_file_systems({"state_dir": (state, "")}).severity == "not here"


def test_the_path_of_the_liveness_file(tmp_path: Path) -> None:
    assert etcd_preflight.evaluate_liveness_path(Path("/etc/liveness")).severity == "blocker"
    (tmp_path / "file").write_text("")
    assert "cannot be written" in etcd_preflight.evaluate_liveness_path(tmp_path / "file/liveness").message
    assert etcd_preflight.evaluate_liveness_path(tmp_path / "a/b/liveness").severity == "warning"
    elsewhere = CLUSTER.replace("64MB}", f"64MB, args: {{liveness_check_path: {tmp_path}/x}}}}")
    elsewhere = elsewhere.replace("bin: {", "bin: {dscli: /datasystem-0.8/dscli, ")
    assert list_severities(etcd_preflight.check_liveness_path(create_context(tmp_path, elsewhere))) == ["warning"]
    assert etcd_preflight.check_liveness_path(create_context(tmp_path)) == []
    assert list_severities(file_systems.check_file_systems(create_context(tmp_path))) == ["good"]


# copying


def test_variables_without_an_effect(tmp_path: Path) -> None:
    text = CLUSTER + "env: {DS_H2D_MEMCPY_POLICY: direct, DS_H2D_FFTS_PARALLEL_WORKER_NUM: 4}\n"
    (found,) = kv_settings.check_npu_copy(create_context(tmp_path, text))
    assert found.severity == "warning"
    assert found.message.startswith("DS_H2D_FFTS_PARALLEL_WORKER_NUM of rank/serve/0, rank/serve/1: ")
    assert list_severities(kv_settings.check_npu_copy(create_context(tmp_path))) == ["good"]


# the seed

SEEDS = """
cluster: c
nodes: {n0: {address: 127.0.0.1, env: N0}, n1: {address: 127.0.0.2}}
groups:
  prefill: {ranks: {n0: 1}, model: m, port: 7000, UNSET kv_connector: {ascend_store: {}}}
  decode: {ranks: {n1: 1}, model: m, port: 7100, kv_connector: {ascend_store: {}}}
bin: {vllm: [python, -m, x]}
"""


@pytest.mark.parametrize(
    ("env", "unset", "verdict", "words"),
    [
        ("{}", "", "good", "PYTHONHASHSEED is 0"),
        ('{PYTHONHASHSEED: "7"}', "", "blocker", "7 for prefill on n0, 0 for decode on n1"),
        ("{PYTHONHASHSEED: random}", "", "blocker", "not fixed for prefill on n0"),
        ("{}", "unset: [PYTHONHASHSEED],", "blocker", "not fixed for prefill on n0"),
        # Only known on the host.
        ("{PYTHONHASHSEED: '${SEED}'}", "", "good", "PYTHONHASHSEED is 0"),
    ],
)
def test_ranks_that_share_blocks_need_one_seed(
    tmp_path: Path, env: str, unset: str, verdict: str, words: str
) -> None:
    (found,) = kv_settings.check_hash_seed(create_context(tmp_path, SEEDS.replace("N0", env).replace("UNSET", unset)))
    assert (found.severity, found.blocks_start) == (verdict, False)
    assert words in found.message


@pytest.mark.parametrize(
    ("old", "new", "verdict"),
    [
        # Other models share no blocks.
        ("n0: 1}, model: m", "n0: 1}, model: other", "good"),
        ("n0: 1}, model: m", "n0: 1}, model: other, role: producer, peer: decode", "blocker"),
        ("n0: 1}, model: m", "n0: 1}, model: m", "blocker"),
    ],
)
def test_groups_that_share_no_blocks_may_have_other_seeds(tmp_path: Path, old: str, new: str, verdict: str) -> None:
    text = SEEDS.replace(old, new).replace("N0", '{PYTHONHASHSEED: "7"}').replace("UNSET", "")
    if "peer" in new:
        text = text.replace("n1: 1}, model: m", "n1: 1}, model: m, role: consumer, peer: prefill")
    (found,) = kv_settings.check_hash_seed(create_context(tmp_path, text))
    assert found.severity == verdict
    # The ranks of one group always share blocks.
    text = text.replace("port: 7100", "port: 7100, devices: {n1: [1]}")
    within = text.replace("ranks: {n0: 1}", "ranks: {n0: 1, n1: 1}")
    assert list_severities(kv_settings.check_hash_seed(create_context(tmp_path, within))) == ["blocker"]


def test_without_the_external_cache_no_seed_is_needed(tmp_path: Path) -> None:
    text = SEEDS.replace("kv_connector: {ascend_store: {}}", "").replace("N0", "{}").replace("UNSET", "")
    assert list_severities(kv_settings.check_hash_seed(create_context(tmp_path, text))) == ["not here"]
