"""What `yrnode status`, the web page and the metrics show about revisions."""

from __future__ import annotations

from dataclasses import replace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.api.status import build_status
from yrnode.api.web_page import render_page
from yrnode.cli.status import format_text
from yrnode.cli.status_details import find_details
from yrnode.cli.status_watch import list_states
from yrnode.model.cluster import OperatorRequest
from yrnode.model.flag_check import FlagCheck, FlagResult
from yrnode.model.identity import DaemonIdentity
from yrnode.model.revision import RevisionCheck, RevisionReport, RolloutRequest, RolloutState
from yrnode.telemetry.gauges import MAX_PENDING_KEYS
from yrnode.telemetry.metrics import Metrics

FLAG = {"groups.green.args.max-num-seqs": 16}
CHANGE = "groups.green.args.max-num-seqs: not set -> 16"
WITHOUT_GREEN = {"groups.green": None, "router.groups": ["blue"]}
APPLY, ROLLOUT = "yrnode apply", "yrnode rollout green"


def read_status(two):
    return build_status(two.create_snapshot(), DaemonIdentity("a", "c", "1", 0.0), 1.0, 1e9)


def read_gauge(two, name):
    """By the values of the labels besides `node`."""
    families = text_string_to_metric_families(Metrics("a", "1", two.create_snapshot).render().decode())
    samples = [sample for family in families if family.name == f"yrnode_{name}" for sample in family.samples]
    return {" ".join(v for k, v in sorted(s.labels.items()) if k != "node"): s.value for s in samples}


def report(two, node, problem="", flags=None, edited=False):
    cluster = two.state.cluster
    revisions = RevisionReport(two.new, RevisionCheck(two.new, problem, {"green": flags} if flags else {}), edited)
    registration = replace(cluster.nodes[node], health=replace(cluster.nodes[node].health, revisions=revisions))
    two.state.cluster = replace(cluster, nodes={**cluster.nodes, node: registration})


def check_flags(result, detail=""):
    return lambda two: report(two, "c", flags=FlagCheck(result, detail))


def request_rollout(attempt, withdrawn=""):
    return lambda two: two.state.accept_request(
        "green", OperatorRequest(1, rollout=RolloutRequest(two.new, attempt, withdrawn=withdrawn))
    )


def stop_green(two):
    two.state.accept_request("green", OperatorRequest(1, should_run=False))


def return_green(two):
    two.run({"green": RolloutState(two.new, 1, two.old).return_to_good("no memory")})


@pytest.mark.parametrize(
    ("edits", "prepare", "texts", "commands"),
    [
        (FLAG, read_status, ["green runs revision 1; the rollout of revision 2 is pending"], [ROLLOUT]),
        (FLAG, check_flags(FlagResult.CHECKING), ["vLLM on c is checking"], [ROLLOUT]),
        (FLAG, check_flags(FlagResult.ACCEPTED), ["vLLM on c accepts"], [ROLLOUT]),
        (FLAG, check_flags(FlagResult.NOT_CHECKED, "too slow"), ["could not check", "too slow"], [ROLLOUT]),
        (FLAG, check_flags(FlagResult.REJECTED, "unknown --x"), ["vLLM on c rejects", "unknown --x"], [APPLY]),
        (FLAG, return_green, ["rolled back to revision 1, because revision 2", "no memory"], [APPLY, ROLLOUT]),
        (FLAG, request_rollout(1), ["its rollout has begun"], []),
        (FLAG, request_rollout(0, "blue fails"), ["was withdrawn", "blue fails"], [ROLLOUT]),
        (FLAG, stop_green, ["takes revision 2 when it is started"], ["yrnode start green"]),
        (WITHOUT_GREEN, read_status, ["revision 2 does not have green"], ["yrnode stop green"]),
        ({}, lambda two: report(two, "c", "no model"), ["revision 2 is rejected by c", "c: no model"], [APPLY]),
        ({}, lambda two: report(two, "c", edited=True), ["file on c was edited", "on c:", "apply --dry-run"], []),
    ],
)
def test_every_view_shows_what_is_open_and_the_next_command(edits, prepare, texts, commands):
    prepare(two := TwoRevisions(edits))
    status = read_status(two)
    assert [n["commands"] for n in status["config"]["notices"] if n["target"] != "router"] == [commands]
    page = render_page(status, [], []).partition("<main")[2].partition("</main")[0].replace("&gt;", ">")
    for lines in (format_text(status), find_details("green", status).lines, list_states(status).values(), [page]):
        expected = [*texts, *commands, *([CHANGE] if edits is FLAG else [])]
        assert [text for text in expected if text not in "\n".join(lines)] == []
    assert texts[0] not in "\n".join(find_details("blue", status).lines)


@pytest.mark.parametrize(
    ("edits", "text"),
    [
        ({}, "the workers of cache have an outdated list of etcd's members until a rollout"),
        ({"etcd.nodes": ["a"]}, "the workers of cache have an outdated list of etcd's members until a rollout"),
        ({"datasystem.node_timeout": "20s"}, "cache runs revision 1; the rollout of revision 2 is pending"),
    ],
)
def test_a_moved_member_of_etcd_is_no_pending_revision(edits, text):
    two = TwoRevisions(edits, {"etcd.nodes": ["a", "b", "c"]})
    cache = two.state.groups["cache"]
    two.state.groups["cache"] = replace(cache, record=replace(cache.record, etcd_nodes=("a", "b", "d")))
    notices = [notice for notice in read_status(two)["config"]["notices"] if notice["target"] == "cache"]
    assert [(notice["text"], notice["commands"]) for notice in notices] == [(text, ["yrnode rollout cache"])]


def test_a_router_that_awaits_its_first_test_is_named_instead_of_its_groups():
    assert format_text(read_status(TwoRevisions({})))[0] == "cluster c: STARTING: router"


def test_a_revision_that_changes_no_process_shows_only_the_numbers():
    status = read_status(two := TwoRevisions({"restarts.limit": 5}))
    assert status["config"]["notices"] == []
    assert ["green", "ready", "1", "1", "-"] in [line.split() for line in format_text(status)]
    assert "  revision: 1" in find_details("green", status).lines
    assert read_gauge(two, "rollout_pending") == {}
    assert read_gauge(two, "config_revision") == {"": 2}


def test_a_removed_group_is_no_longer_mentioned_once_it_is_stopped():
    stop_green(two := TwoRevisions(WITHOUT_GREEN))
    assert [notice["target"] for notice in read_status(two)["config"]["notices"]] == ["router"]


def test_a_removed_node_can_be_switched_off_only_after_the_rollout():
    two = TwoRevisions({"nodes.b": None, "groups.blue.ranks.b": None})
    assert "switched off" not in "\n".join(format_text(read_status(two)))
    two.run(dict.fromkeys(("cache", "blue"), RolloutState(two.new)))
    assert "b can be switched off" in "\n".join(format_text(read_status(two)))


def test_the_first_revision_is_awaited_only_when_etcd_answers():
    state = (two := TwoRevisions({})).state
    state.revisions = replace(state.revisions, is_provisional=True)
    state.cluster = replace(state.cluster, current_revision=None, nodes={})
    assert "waits for the first revision (from a" in "\n".join(format_text(read_status(two)))
    assert read_gauge(two, "config_revision") == {"": 0}
    state.etcd_available = False
    assert read_status(two)["config"]["notices"] == []


def test_many_nodes_groups_and_keys_fit_on_a_screen_and_have_few_series():
    names = [f"n{i}" for i in range(253)]
    both = {f"nodes.{name}": {"address": f"10.0.1.{i + 1}"} for i, name in enumerate(names)}
    both |= {f"groups.g{name}": {"ranks": {name: 1}, "model": "m"} for name in names[:30]}
    two = TwoRevisions({f"env.V{i}": "x" * 1000 for i in range(40)}, both | {"env.A": "a"})
    for name in names:
        report(two, name, f"no model on {name}", edited=True)
    summary = "\n".join(format_text(read_status(two))).partition("\nGROUP")[0].partition("\n  risk ")[0]
    assert len(summary.splitlines()) < 30
    assert len(summary) < 3000
    for text in ("(+249)", "and 248 more", "and 35 more", "31 more of this kind", "yrnode config diff 1"):
        assert text in summary
    pending = read_gauge(two, "rollout_pending")
    assert (len(pending), pending["other green"]) == (2 * (MAX_PENDING_KEYS + 1), 1)


def test_the_metrics_of_a_return_a_rejection_and_an_edited_file():
    two = TwoRevisions(FLAG)
    assert read_gauge(two, "config_rejected") == read_gauge(two, "config_file_unapplied") == {"": 0}
    return_green(two)
    two.state.revisions = replace(two.state.revisions, check=RevisionCheck(two.new, "no"), has_unapplied_file=True)
    assert read_gauge(two, "config_rejected") == read_gauge(two, "config_file_unapplied") == {"": 1}
    assert read_gauge(two, "rollout_pending") == {"groups.green.args.max-num-seqs green": 1}
    assert read_gauge(two, "rollout_returned") == {"etcd": 0, "cache": 0, "blue": 0, "green": 1, "router": 0}
    two.run({"green": RolloutState(two.new)})
    assert read_gauge(two, "running_revision") == {"etcd": 1, "cache": 1, "blue": 1, "green": 2, "router": 1}


def list_commands(two):
    return {n["target"] or n["kind"]: n["commands"] for n in read_status(two)["config"]["notices"]}


def test_an_outdated_file_is_not_offered_for_apply():
    report(two := TwoRevisions(FLAG), "c", "no model")
    two.state.revisions = replace(two.state.revisions, has_outdated_file=True)
    assert list_commands(two) == {"rejected": ["yrnode config show"], "green": []}


def test_no_second_rollout_is_offered_while_one_is_in_progress():
    two = TwoRevisions(FLAG | {"groups.blue.args.max-num-seqs": 16})
    assert list_commands(two) == {"blue": ["yrnode rollout blue"], "green": [ROLLOUT]}
    request_rollout(1)(two)
    assert list_commands(two) == {"blue": [], "green": []}


def test_a_change_that_has_failed_on_a_replica_is_not_offered():
    return_green(two := TwoRevisions(FLAG | {"groups.blue.args.max-num-seqs": 16}))
    assert list_commands(two) == {"green": [APPLY, ROLLOUT], "blue": []}
    assert "but the same change has failed on green" in "\n".join(format_text(read_status(two)))


@pytest.mark.parametrize(
    ("prepare", "text"),
    [
        (lambda two: two.remove_node("c"), "revision 2 needs node c, which is absent"),
        (
            lambda two: two.state.accept_request("all", OperatorRequest(1, paused=True)),
            "run: yrnode resume all",
        ),
        (lambda two: setattr(two.state, "etcd_available", False), "etcd is unreachable"),
    ],
)
def test_a_rollout_that_would_be_rejected_is_replaced_by_the_reason(prepare, text):
    prepare(two := TwoRevisions(FLAG))
    (notice,) = read_status(two)["config"]["notices"]
    assert (notice["commands"], text in notice["details"][0]) == ([], True)


def test_a_stop_of_a_group_that_no_longer_exists_is_no_problem():
    (two := TwoRevisions({})).state.operator_requests = {"embed": OperatorRequest(1, should_run=False)}
    assert read_status(two)["problems"] == []
