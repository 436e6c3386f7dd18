"""An etcd that every host can write to is named by `yrnode status`, by the web page, and when a change opens it."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.node.revisions.test_revision_status import read_status
from tests.node.revisions.two_revisions import TwoRevisions
from yrnode.api.web_page import render_page
from yrnode.cli.status import format_text
from yrnode.config.etcd_access import DANGER
from yrnode.config.fixed_keys import list_fixed_changes
from yrnode.config.load import parse_cluster_file
from yrnode.model.errors import UsageError
from yrnode.model.revision import Revision
from yrnode.node.operator.apply import reject_fixed_changes
from yrnode.node.revisions.rendering import LoadedRevision, render_layouts

ONE = "cluster: c\nnodes: {a: {address: 10.0.0.1}}\ngroups: {g: {ranks: {a: 1}, model: m}}\n"
TWO = ONE.replace("}}\ngroups", "}, b: {address: 10.0.0.2}}\ngroups")
TRUSTED = "network: {trusted: true}\n"
TLS = "etcd: {tls: /c}\n"
EXTERNAL = "etcd: {external: ['http://etcd:2379']}\n"


def parse(text):
    return parse_cluster_file(text.encode(), "c.yaml", Path("/")).cluster


def read_status_of(text):
    """The status of a prepared node, with the etcd of this file."""
    loaded = LoadedRevision(Revision(1, text), parse(text))
    found = render_layouts(loaded, loaded)
    two = TwoRevisions({})
    revisions = two.state.revisions
    current = revisions.rendered[revisions.current]
    targets = {**current.targets, "etcd": found.targets["etcd"]}
    current = replace(current, is_etcd_open=found.is_etcd_open, targets=targets)
    two.state.revisions = replace(revisions, rendered={**revisions.rendered, revisions.current: current})
    return read_status(two)


@pytest.mark.parametrize(
    ("text", "commands"),
    [
        (TWO, [["yrnode deploy --secure"]]),
        (ONE + EXTERNAL, [[]]),
        (TWO + TLS, []),
        (TWO + TRUSTED, []),
        (ONE, []),
        (TWO.replace("10.0.0.", "127.0.0."), []),
    ],
)
def test_status_and_page_name_an_open_etcd(text, commands):
    status = read_status_of(text)
    assert [notice["commands"] for notice in status["config"]["notices"] if DANGER in notice["text"]] == commands
    assert (DANGER in "\n".join(format_text(status))) is bool(commands)
    assert (f"<h3>etcd needs no certificate, so {DANGER}" in render_page(status, [], [])) is bool(commands)
    assert status["ready"] == read_status_of(TWO + TLS)["ready"]


@pytest.mark.parametrize(("more", "is_named"), [("", True), (TLS, False), (TRUSTED, False)])
def test_a_second_node_leads_to_certificates(more, is_named):
    with pytest.raises(UsageError, match="cannot change while the cluster runs") as error:
        reject_fixed_changes(parse(ONE), parse(TWO + more), "c.yaml")
    assert ("yrnode deploy --secure" in str(error.value)) is is_named


def test_trust_needs_no_stop():
    text = TWO + TRUSTED + "api: {peer_port: 9000}\n"
    assert list_fixed_changes(parse(TWO), parse(text)) == []
