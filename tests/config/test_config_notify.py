"""The key `notify`: its errors, and that no text about it contains a URL or a key."""

from __future__ import annotations

from pathlib import Path

import pytest

from yrnode.config.diff import diff_clusters
from yrnode.config.load import parse_cluster_file
from yrnode.config.ports import find_peer_port
from yrnode.config.yaml import parse_yaml
from yrnode.model.errors import UsageError
from yrnode.model.redaction import Redactor
from yrnode.model.revision import Revision
from yrnode.node.revisions.revision_sync import find_storage_problem
from yrnode.programs.known_secrets import list_file_secrets

URL = "https://chat.example/planted-url"
FILES = "receivers: {key-team: {kind: feishu, url_file: url, secret_file: key}}"
INLINE = f"receivers: {{key-team: {{kind: feishu, url: '{URL}', secret: planted-key}}}}"


def write_file(notify, nodes=2):
    lines = "".join(f"  n{i}: {{address: 10.0.{i // 200}.{i % 200 + 1}}}\n" for i in range(nodes))
    lines += "groups: {serve: {ranks: {n0: 1}, model: m}}\n"
    return f"cluster: c\nnodes:\n{lines}{notify and f'notify: {notify}'}\n"


def parse(notify, nodes=2):
    return parse_cluster_file(write_file(notify, nodes).encode(), "c.yaml", Path("/etc/yrnode")).cluster


@pytest.mark.parametrize(
    ("notify", "problem"),
    [
        (URL, "notify: this value is text; use a mapping"),
        (f"{{url: '{URL}'}}", "notify.url: this key is unknown"),
        (f"{{receivers: {{ops: '{URL}'}}}}", "ops: this value is text"),
        (f"{{receivers: {{ops: {{kind: '{URL}', url: '{URL}'}}}}}}", "kind: this value is unknown; use one of"),
        (f"{{receivers: {{ops: {{kind: json, url: '{URL} x'}}}}}}", "url: invalid URL"),
        ("{receivers: {ops: {kind: json, url: 'http://[planted'}}}", "url: invalid URL"),
        (f"{{receivers: {{ops: {{kind: json, url_file: '{URL}'}}}}}}", "url_file: it is a URL"),
        ("{receivers: {ops: {kind: json}}}", "it needs exactly one of url and url_file"),
        (f"{{{INLINE.replace('feishu', 'slack')}}}", "slack has no signature"),
        (f"{{{INLINE.replace('kind:', 'secret_file: x, kind:')}}}", "it has secret and secret_file"),
        (f"{{{INLINE}, proxy: 'socks5://me:planted@p'}}", "proxy: invalid proxy"),
        (f"{{{INLINE}, nodes: [n0, n7]}}", "there is no node n7"),
        (f"{{{INLINE}, nodes: [n0, n0]}}", "a node is listed twice"),
        (f"{{{INLINE}, port: 2379}}", "port 2379 of n0 is used by"),
    ],
)
def test_an_error_is_one_line_without_a_secret_and_the_file_can_be_redacted(notify, problem):
    with pytest.raises(UsageError) as caught:
        parse(notify)
    assert any(problem in line for line in caught.value.lines), caught.value.lines
    assert "planted" not in "".join(caught.value.lines)
    text = write_file(notify)
    assert "planted" not in Redactor(list_file_secrets(parse_yaml(text.encode(), "").data, "c.yaml"))(text)


def test_a_url_in_place_of_a_name_is_not_shown():
    with pytest.raises(UsageError, match=r"notify\.receivers\.\*\*\*: this value is invalid"):
        parse(f"{{receivers: {{'{URL}': {{kind: json}}}}}}")


def test_hundreds_of_nodes_have_five_senders():
    assert parse(f"{{{FILES}}}", 300).senders == ("n0", "n1", "n2", "n3", "n4")
    assert parse(f"{{{FILES}, nodes: [n1]}}").senders == ("n1",)
    assert parse("").senders == ()


@pytest.mark.parametrize("old", ["", f"{{{FILES}}}", f"{{{INLINE.replace('planted', 'planted-old')}}}"])
def test_a_difference_shows_no_secret(old):
    changes = diff_clusters(parse(old), parse(f"{{{INLINE}}}")) + diff_clusters(parse(f"{{{INLINE}}}"), parse(old))
    assert changes
    assert "planted" not in str(changes)


@pytest.mark.parametrize(
    ("notify", "problem"),
    [
        (f"{{{FILES}, proxy: 'http://10.0.0.9:3128'}}", ""),
        (f"{{{INLINE}}}", "notify.receivers.key-team.url: it is a secret"),
        (f"{{{FILES}, proxy: 'http://me:word@10.0.0.9:3128'}}", "notify.proxy: it is a secret"),
        (f"{{{FILES}}}  # https://hooks.slack.com/services/T1/B2/planted", "the URL of a webhook in a comment"),
    ],
)
def test_an_open_etcd_gets_no_secret(notify, problem):
    found = find_storage_problem(Revision(1, write_file(notify), "root", 0.0), parse(notify), parse(notify))
    assert found.startswith(problem)
    assert bool(found) == bool(problem)


def test_the_kind_of_a_receiver_is_no_secret():
    assert list_file_secrets(parse(f"{{{INLINE}}}").model_dump(mode="json"), "c.yaml") == [URL, "planted-key"]


def test_the_default_port_leaves_the_peer_api_its_own():
    assert find_peer_port(parse(f"{{{FILES}}}\netcd: {{tls: certs}}"), "n0") is not None
