"""Which addresses an archive of `yrnode collect` keeps."""

import re
from pathlib import Path

import pytest

from yrnode.collect.addresses import AddressFilter
from yrnode.collect.redaction import create_redaction
from yrnode.collect.sources import CollectedNode

NODES = "nodes: {a: {address: 10.0.0.1}, b: {address: 10.0.0.2}}"
NPUS = "address_0=29.1.2.3\nnetmask_0=255.255.255.0\naddress_1=10.0.0.50\nnetmask_1=255.255.255.0"


@pytest.mark.parametrize(
    "client",
    [
        *("10.0.0.9", "192.168.1.20", "8.8.8.8", "11.0.0.5", "29.1.2.77"),
        *("2001:db8::9", "FE80::1:2", "fd00:1:2:3:4:5:6:7"),
    ],
)
@pytest.mark.parametrize(
    "line",
    [
        'INFO:     {}:54321 - "POST /v1/completions HTTP/1.1" 200 OK',
        '\x1b[32mHCCL ready\x1b[0m{}:60000 - "GET /version HTTP/1.1"',
        "refused a request from {}: the API key is wrong",
        "vLLM version 0.23: lost a request of client {}.",
        '{{"version": "0.7.0", "client": "{}", "count": 1}}',
        "X-Forwarded-For: 10.0.0.1, {}",
        "IN=eth0 SRC={} DST=10.0.0.1",
    ],
)
def test_a_client_is_replaced(line, client):
    assert AddressFilter([NODES], NPUS)(line.format(client)) == line.format("address-1")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("('8.3.0.1', 4711) [2001:db8::9]:80 2001:db8::9:0", "('address-1', 4711) [address-2]:80 address-3"),
        ('{"version": "0.7.0", "address": "11.0.0.5"}', '{"version": "0.7.0", "address": "address-1"}'),
        ("::ffff:10.0.0.9 and ::ffff:a00:9", "::ffff:address-1 and address-2"),
        (r"line\n10.0.0.9 1.2.3.4 10.0.0.9 fe80::1%eth0", r"line\naddress-1 address-2 address-1 address-3%eth0"),
    ],
)
def test_each_client_has_one_name(line, expected):
    assert AddressFilter([NODES], NPUS)(line) == expected


@pytest.mark.parametrize(
    "line",
    [
        "a request from 10.0.0.2:4711 to http://10.0.0.1:6600, 127.0.0.1, 0.0.0.0, ::1 and 224.0.0.18",
        "link of 29.1.2.3 and 10.0.0.50 to 29.1.2.200, netmask 255.255.255.0",
        '"device_ip": "29.9.9.9"',
        "8.3.0.1 is installed, with CANN 8.5.1.33, driver 25.2.3.100 and torch_npu==2.7.1.4",
        "/usr/local/Ascend/ascend-toolkit/8.3.2.1/lib64/libx.so.1.2.3.4 cann-8.3.2.1 v8.3.2.1",
        "7.7.0.1.231 5.10.0-60.18.0.50.oe2203 8.3.2.1rc1 999.1.1.1",
        "2027-01-05 20:10:40 at::add::face std::bad_alloc fe:80:ab:cd:ef:01 0000:c1:00.0 2027:01:05",
    ],
)
def test_nodes_npus_and_versions_are_kept(line):
    assert AddressFilter([NODES], NPUS)(line) == line


def test_the_addresses_to_keep_come_from_the_sources():
    def fail():
        raise OSError

    sources = {"cluster.yaml": NODES.encode, "host/hccn_tool": b"ipaddr:29.1.2.3".strip, "host/ascend-files": fail}
    redact = create_redaction(CollectedNode(*[Path("/missing")] * 4), sources, ["a-known-secret"])
    line = "10.0.0.2 29.1.2.3 29.7.7.7 a-known-secret"
    assert re.fullmatch(r"10.0.0.2 29.1.2.3 address-1 \*+", redact("log/router.log", line))
    assert "29.7.7.7" in redact("log/rank-a-0/cann/plog/1.log", line)
