"""The real sample proxy requires the API key in each of its workers, also through a rotation. The ranks are fakes."""

import pytest

from tests.node.test_own_key import request
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import find_proxy_url, running, split

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(900)]


def set_keys(*keys):
    return {f"groups.{name}.args.api-key": list(keys) for name in "pd"}


def list_valid_keys(url):
    """Several requests with each key reach all workers."""
    statuses = {key: {request(url, key) for _ in range(6)} for key in ("", "old", "new")}
    assert all(each in ({200}, {401}) for each in statuses.values()), statuses
    return [key for key, each in statuses.items() if each == {200}]


def test_only_the_present_keys_open_its_own_port(lab):
    file = split(script=str(lab.proxy)).changed({"bin.python": lab.python, "router.args.workers": 2})
    with running(file.changed(set_keys("old"))) as node:
        node.wait_members(p="in", d="in")
        proxy = find_proxy_url(node)
        assert (list_valid_keys(node.router), list_valid_keys(proxy)) == (["old"], ["old"])

        apply_changes(node, set_keys("new", "old"))
        for group in "pd":
            run_command(node, "rollout", group)
        node.wait_members(p="in", d="in")
        assert (list_valid_keys(node.router), list_valid_keys(proxy)) == (["old", "new"], ["old"])

        apply_changes(node, set_keys("new"), "--rollout")
        node.wait_members(p="in", d="in")
        assert (list_valid_keys(node.router), list_valid_keys(proxy)) == (["new"], ["new"])
