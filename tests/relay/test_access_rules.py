"""What the cluster file and the state of the cluster mean for the guard of the entry."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from tests.node.revisions.two_revisions import RENDERER, TwoRevisions, load
from yrnode.api.config_status import build_config_status
from yrnode.config.fixed_keys import merge_current_keys
from yrnode.model.cluster import Fence, NodeRegistration
from yrnode.model.errors import UsageError
from yrnode.model.group import GroupState, Phase, PhaseReport
from yrnode.model.redaction import Redactor
from yrnode.model.revision import RolloutState
from yrnode.model.routing import RouterStatus
from yrnode.node.reporting.detectors import run_detectors
from yrnode.node.routing.access_rules import build_access_rules
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.known_secrets import KnownSecrets
from yrnode.programs.router.preflight_entry import check_entry
from yrnode.programs.specs import build_specs
from yrnode.relay.access import Access
from yrnode.relay.key_ring import KeyRing
from yrnode.relay.protocol.messages import NO_KEY
from yrnode.store import codec

COMMAND = {"router.kind": "command", "router.argv": ["route"]}
"""The only kind that can lack a relay."""
OLD = {"env.VLLM_API_KEY": "old"}
NEW = {"env.VLLM_API_KEY": "new"}
PROXY = {"router.kind": "ascend-proxy", "router.script": "/proxy.py"}
STAGES = {"router.groups": None, "router.prefill": "blue", "router.decode": "green"}


def in_both_groups(key, value):
    return {f"groups.{name}.{key}": value for name in ("blue", "green")}


def read_rules(two):
    old, new = two.loaded
    return build_access_rules(merge_current_keys(old.cluster, new.cluster), two.create_snapshot())


def read_keys(two):
    return {name: (group["keys"], group["next_keys"]) for name, group in read_rules(two)["groups"].items()}


def list_warnings(loaded):
    host = RENDERER.create_host(loaded, loaded.cluster)
    findings = check_entry(PreflightContext(host, build_specs(host), False))
    return [finding.message for finding in findings]


@pytest.mark.parametrize(
    ("edits", "keys"),
    [
        ({}, [NO_KEY]),
        (OLD, ["old"]),
        (OLD | in_both_groups("args.api-key", ["a", "b"]), ["a", "b"]),
        (OLD | in_both_groups("args.api-key", False), ["old"]),
        (STAGES | {"groups.blue.env.VLLM_API_KEY": "of-prefill"}, ["of-prefill"]),
    ],
)
def test_the_relay_demands_the_keys_of_the_ranks(edits, keys):
    assert read_rules(TwoRevisions({}, edits))["groups"]["green"]["keys"] == keys


@pytest.mark.parametrize("router", [{}, PROXY])
def test_each_group_has_the_key_of_its_revision(router):
    two = TwoRevisions(NEW, OLD | router)
    assert not read_rules(two)["has_outdated_router"]
    two.run({"green": RolloutState(two.new)})
    assert read_keys(two) == {"blue": (["old"], ["new"]), "green": (["new"], ["new"])}
    assert read_rules(two)["has_outdated_router"] == (router == PROXY)
    assert two.state.revisions.keeps_relay(two.old, two.new)


def interrupt(two, how, group="green", node="c"):
    if how in ("fenced", "lost", "without a daemon"):
        two.remove_node(node)
    cluster = two.state.cluster
    if how == "fenced":
        cluster = replace(cluster, fences={**cluster.fences, node: Fence("a")})
    elif how != "without a daemon":
        state = GroupState.FAILED if how == "failed" else GroupState.STOPPING
        cluster = cluster.with_record(group, replace(cluster.records[group].record, generation=2, state=state), 2)
    if how == "stopped":
        cluster = cluster.with_phase_report(group, node, PhaseReport(2, Phase.STOPPED))
    two.state.cluster = cluster


def list_valid_keys(two, ring):
    ring.update(read_rules(two))
    return [key for key in ("", "old", "new") if ring.find_groups([key] if key else [])]


def list_key_notices(two):
    notices = build_config_status(two.create_snapshot())["notices"]
    return [(notice["kind"], notice["values"]["groups"]) for notice in notices if notice["kind"].endswith("-key")]


@pytest.mark.parametrize(("before", "notice"), [(OLD, "old-key"), ({}, "no-key")])
@pytest.mark.parametrize("how", ["fenced", "stopped", "failed", "lost", "restarting", "without a daemon"])
def test_a_replaced_key_ends_with_the_last_rank_that_may_run(before, notice, how):
    two = TwoRevisions(NEW, before)
    ring = KeyRing()
    during_rotation = list_valid_keys(two, ring)
    assert list_key_notices(two) == [(notice, "blue, green")]
    interrupt(two, how)
    assert list_valid_keys(two, ring) == during_rotation
    two.run({"blue": RolloutState(two.new)})
    may_run = how in ("restarting", "without a daemon")
    assert list_valid_keys(two, ring) == (during_rotation if may_run else ["new"])
    assert ring.find_groups(["new"]) == {"blue", "green"}
    assert list_key_notices(two) == [(notice, "green")] * may_run


@pytest.mark.parametrize(("how", "valid"), [("fenced", ["new"]), ("lost", ["old", "new"])])
def test_the_only_replica_keeps_the_key_of_its_next_start(how, valid):
    two = TwoRevisions(NEW, OLD | {"router.groups": ["green"]})
    ring = KeyRing()
    ring.update(read_rules(two))
    interrupt(two, how)
    assert list_valid_keys(two, ring) == valid


@pytest.mark.parametrize("how", ["stopped", "failed", "lost", "restarting"])
def test_another_model_that_stays_down_does_not_keep_a_shared_key(how):
    two = TwoRevisions(NEW, OLD | {"groups.green.args.served-model-name": "other"})
    ring = KeyRing()
    interrupt(two, how)
    assert list_valid_keys(two, ring) == ["old", "new"]
    two.run({"blue": RolloutState(two.new)})
    may_run = how == "restarting"
    assert list_valid_keys(two, ring) == (["old", "new"] if may_run else ["new"])
    assert list_key_notices(two) == [("old-key", "green")] * may_run
    assert ring.groups["green"]["models"] == ["other"]


def test_a_replaced_key_stays_invalid_when_all_replicas_are_down():
    two = TwoRevisions(NEW, OLD)
    two.run({"blue": RolloutState(two.new)})
    interrupt(two, "failed")
    interrupt(two, "fenced", "blue", "b")
    assert list_valid_keys(two, KeyRing()) == ["new"]


def test_a_fence_does_not_remove_the_key_before_the_rollout():
    two = TwoRevisions({"env.VLLM_API_KEY": None}, OLD)
    interrupt(two, "fenced")
    assert list_valid_keys(two, KeyRing()) == ["old"]
    assert list_key_notices(two) == []


def test_a_router_gets_only_the_key_of_the_running_replicas():
    two = TwoRevisions(NEW, OLD)
    ring = KeyRing()
    interrupt(two, "fenced")
    for revision, key in ((two.old, "old"), (two.new, "new")):
        two.run({"blue": RolloutState(revision)})
        ring.update(read_rules(two))
        access = Access(ring, ("new",))
        assert access.suits_router("m")
        assert access.authorize([], "", "m") == [("Authorization", f"Bearer {key}")]


@pytest.mark.parametrize(
    ("before", "after", "offered", "sent"),
    [
        (["a"], ["b", "a"], "b", "a"),
        (["a"], False, "", "a"),
        (["a", "b"], ["b"], "b", "b"),
    ],
)
def test_a_sample_proxy_gets_a_key_that_it_has_started_with(before, after, offered, sent):
    two = TwoRevisions(in_both_groups("args.api-key", after), PROXY | in_both_groups("args.api-key", before))
    two.run({name: RolloutState(two.new) for name in ("blue", "green")})
    assert two.state.revisions.needs_restart("router", two.old, two.new)
    ring = KeyRing()
    ring.update(read_rules(two))
    assert Access(ring, (offered,)).authorize([], "", "m") == [("Authorization", f"Bearer {sent}")]
    assert Access().authorize([], "", "m") == []


def test_a_sample_proxy_restarts_when_the_endpoint_is_opened():
    two = TwoRevisions({"router.guard": False}, OLD | PROXY)
    assert two.state.revisions.needs_restart("router", two.old, two.new)


def test_the_key_of_the_next_model_does_not_open_the_present_one():
    two = TwoRevisions(NEW | in_both_groups("args.served-model-name", "next"), OLD)
    assert read_keys(two)["blue"] == (["old"], [])


def test_a_failed_script_does_not_open_the_entry():
    two = TwoRevisions({})
    failed = RENDERER.render_revision(replace(two.loaded[0], error="key.sh failed"), two.loaded[1])
    two.state.revisions = replace(two.state.revisions, rendered={**two.state.revisions.rendered, two.old: failed})
    assert read_rules(two) is None


def test_a_key_that_only_the_relay_has_is_redacted():
    secrets = KnownSecrets()
    secrets.add_secrets(load(1).cluster, RENDERER.file, (), ["open-sesame-1"])
    assert secrets("it got open-sesame-1") == "it got ***"


def test_the_credential_of_a_node_is_redacted():
    stored = codec.encode(NodeRegistration("a", secret="0123abcd" * 4)).decode()
    assert "0123abcd" in stored
    assert "0123abcd" not in Redactor()(stored)


@pytest.mark.parametrize(
    ("is_new", "edits", "is_guarded", "warns"),
    [
        (True, {}, True, False),
        (True, {"router.guard": False}, False, False),
        (False, {}, False, True),
        (False, {"router.guard": True}, True, False),
        (False, {"router.guard": False}, False, False),
    ],
)
def test_an_entry_that_was_open_stays_so_with_a_warning(is_new, edits, is_guarded, warns):
    two = TwoRevisions({}, OLD | edits, guards_entry=is_new)
    assert read_rules(two)["is_guarded"] == is_guarded
    assert [n["kind"] for n in build_config_status(two.create_snapshot())["notices"]] == ["open-entry"] * warns
    assert len(list_warnings(two.loaded[1])) == warns


def test_the_guard_keeps_the_relay_and_further_paths_need_nothing():
    two = TwoRevisions({"router.guard": True}, OLD)
    assert two.state.revisions.keeps_relay(two.old, two.new)
    two = TwoRevisions({"router.paths": ["/metrics", "/docs/*"]}, OLD)
    assert not two.state.revisions.is_different("router", two.old, two.new)
    assert read_rules(two)["further_paths"] == ["/metrics", "/docs/*"]


def test_gateways_take_effect_without_a_rollout():
    gateways = ["10.0.0.5", "10.1.0.0/16", "2001:db8::/32"]
    two = TwoRevisions({"router.gateways": gateways}, OLD)
    assert not two.state.revisions.is_different("router", two.old, two.new)
    assert read_rules(two)["gateways"] == gateways


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({**COMMAND, "router.guard": True}, "only a relay"),
        ({**COMMAND, "router.paths": ["/metrics"]}, "only a relay"),
        *(({"router.paths": [path]}, "not a plain path") for path in ("metrics", "/a/../b", "/a?b", "/a b")),
        ({"router.paths": ["/workers"]}, "only nodes"),
        ({**COMMAND, "router.gateways": ["10.0.0.5"]}, "only a relay"),
        *(({"router.gateways": [text]}, "not an IP address") for text in ("nginx", "10.0.0.5/8", "")),
    ],
)
def test_what_is_rejected(edits, text):
    with pytest.raises(UsageError, match=text):
        load(1, edits)


def test_a_key_stands_on_no_command_line():
    loaded = load(1, OLD, PROXY, in_both_groups("args.api-key", "sesame"))
    specs = {spec.name: spec for spec in RENDERER.render_revision(loaded, loaded).specs}
    assert [name for name, spec in specs.items() if "sesame" in " ".join(spec.argv)] == []
    assert specs["rank/blue/0"].env["VLLM_API_KEY"] == specs["router"].env["OPENAI_API_KEY"] == "sesame"


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({"groups.green.args.config": "/missing.yaml"}, "cannot read the config file of green"),
        (NEW | COMMAND, "the endpoint is not authenticated"),
        ({"router.args.api-key": "a"}, "command line of router"),
    ],
)
def test_check_warns_of_a_key_that_does_not_protect(edits, text):
    (warning,) = list_warnings(load(1, edits))
    assert text in warning


async def test_a_foreign_backend_is_a_problem_while_the_status_lists_it():
    state = TwoRevisions({}).state
    for urls in (("http://10.9.9.9:1",), ()):
        state.router = RouterStatus("vllm-router", "", {}, urls)
        await run_detectors(state, Mock())
        messages = [found.cause.message for found in state.problems.get("foreign backends", {}).values()]
        assert messages == [f"has had a backend that yrnode has not added: {url}" for url in urls]
