"""During an upgrade, the daemons of the previous release and of this one read each other's values."""

import json
import subprocess
from dataclasses import replace

from tests.node.test_values_fuzz import RECORD
from tests.policy.snapshots import RANKS, record, serve
from tests.policy.test_policy_group import clean, decide
from tests.programs.conftest import CALLER, by_name
from tests.support.releases import LAST_RELEASE, VERSION_0_6_0, build_release
from yrnode.config.load import load_cluster
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.group import GroupOperation, GroupRecord, GroupState
from yrnode.model.incident import NodeHealth, NodeTime, Problem
from yrnode.programs import specs
from yrnode.store import codec
from yrnode.telemetry.event_file import parse_event

FILE = """
cluster: c
nodes: {n0: {address: 10.0.0.1, nic: eth0}, n1: {address: 10.0.0.2, nic: eth0}}
bin: {vllm: /opt/vllm}
groups:
  p: {ranks: {n0: 1, n1: 1}, model: m, role: producer, peer: d, kv_connector: {mooncake: {}}}
  d: {ranks: {n0: 1, n1: 1}, model: m, role: consumer, peer: p, kv_connector: {mooncake: {kv_port: 31000}},
      port: 9100, devices: {n0: [1], n1: [1]}}
"""
IMPORTS = """
import json, sys
from dataclasses import replace
from yrnode.model.cause import Cause, Reason
from yrnode.model.cluster import NodeRegistration
from yrnode.model.group import GroupRecord
from yrnode.store.codec import decode_as, encode
"""


def run_previous_release(code, *lines, release=LAST_RELEASE):
    """Return the lines that the code prints. It reads the given ones with `input`."""
    argv = [build_release(release) / "python", "-I", "-c", IMPORTS + code]
    return subprocess.run(argv, input=b"\n".join(lines), stdout=subprocess.PIPE, check=True).stdout.splitlines()


def test_a_group_that_this_release_starts_has_equal_commands_on_a_node_of_the_previous_one(tmp_path):
    (path := tmp_path / "cluster.yaml").write_text(FILE)
    start = decide(serve(record(GroupState.STOPPING)), *map(clean, RANKS))
    assert start[0] is GroupOperation.START
    code = """
from yrnode.config.load import load_cluster
from yrnode.programs import specs
record = decode_as(GroupRecord, input().encode())
host = specs.create_host(load_cluster(input()), "n0", json.loads(input()))
ranks = (spec for spec in specs.build_specs(host) if spec.group)
print(json.dumps({spec.name: (spec.argv, spec.env) for spec in ranks}))
"""
    (commands,) = run_previous_release(code, codec.encode(start[1]), bytes(path), json.dumps(CALLER).encode())
    ranks = [spec for spec in by_name(specs.create_host(load_cluster(path), "n0", CALLER)).values() if spec.group]
    assert json.loads(commands) == {spec.name: [list(spec.argv), spec.env] for spec in ranks}
    assert len(ranks) == 2


def test_the_previous_release_reads_every_reason_without_a_substitute():
    causes = [Cause(reason, "happened") for reason in Reason]
    values = [codec.encode(replace(RECORD, cause=cause)) for cause in causes]
    health = NodeHealth(problems=tuple(Problem(cause, NodeTime()) for cause in causes))
    code = """
node = decode_as(NodeRegistration, input().encode())
for problem in node.health.problems:
    print(problem.cause.reason.value, decode_as(GroupRecord, input().encode()).cause.reason.value)
"""
    lines = run_previous_release(code, codec.encode(NodeRegistration("i", health=health)), *values)
    assert lines == [f"{reason.value} {reason.value}".encode() for reason in Reason]


def test_the_real_names_beside_the_substitutes_that_earlier_releases_have_stored_are_read():
    collapse = Cause(Reason.MODEL_COLLAPSED, "gives wrong answers")
    written = replace(RECORD, cause=collapse, incident=replace(RECORD.incident, culprits=(collapse,)))
    code = """
from yrnode.model.event import Event, EventType
from yrnode.telemetry.event_file import format_event_line
print(encode(decode_as(GroupRecord, input().encode())).decode())
event = Event(1, 1.7e9, "yrnode", EventType.VERSION_REACHED, Reason.ASLEEP.value, "text")
print(format_event_line(event, for_first_version=True).decode(), end="")
"""
    value, line = run_previous_release(code, codec.encode(written), release=VERSION_0_6_0)
    assert value.count(b'"exact_reason":"model-collapsed"') == 2
    assert codec.decode_as(GroupRecord, value) == codec.load_record(GroupRecord, json.loads(value)) == written
    assert b"exact_type" in line
    event = parse_event(line)
    assert (event.format_line(), event.reason) == ("yrnode version-reached: text", "asleep")
