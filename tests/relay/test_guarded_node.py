"""The guard on real stacks: the rollout of a key, the absence of the daemon, and an upgrade."""

import json
import urllib.error
import urllib.request

import pytest

from tests.support.node import open_url
from tests.support.releases import LAST_RELEASE, VERSION_0_6_0
from tests.support.revisions import apply_changes, run_command
from tests.support.routed_node import running, split, two_replicas
from tests.support.steady_client import SteadyClient
from tests.support.waiting import scale
from tests.upgrade.upgraded_node import start_old_cluster

pytestmark = pytest.mark.timeout(600)
COMPLETION = "/v1/completions", {"model": "demo", "prompt": "a", "max_tokens": 1}
LISTING = "/instances/add", {"type": "prefill", "instances": []}
FILES = {
    "relay": lambda: two_replicas(kind="relay"),
    "stages": lambda: split(relay=True),
}


def post(url, path, body, key=""):
    headers = {"Content-Type": "application/json", "x-api-key": key}
    try:
        with open_url(
            urllib.request.Request(url + path, json.dumps(body).encode(), headers), timeout=scale(60)
        ) as answer:
            return answer.status
    except urllib.error.HTTPError as error:
        with error:
            return error.code


def write_key(directory, key):
    script = directory / "key.sh"
    script.write_text(f"export VLLM_API_KEY={key}\n")
    return {"env_from": [script]}


def wait_until_serving(node):
    node.wait("serving", lambda: node.status().get("service", {}).get("state") == "serving", 120)


@pytest.mark.slow
@pytest.mark.parametrize("layout", FILES)
def test_a_new_key_loses_no_request_and_holds_without_the_daemon(layout, tmp_path):
    with running(FILES[layout]().changed(write_key(tmp_path, "first-key"))) as node:
        wait_until_serving(node)
        url = node.router
        keys = ("", "first-key", "second-key")
        assert [post(url, *COMPLETION, key) for key in keys] == [401, 200, 401]
        write_key(tmp_path, "second-key")
        run_command(node, "apply")
        node.wait("both keys", lambda: [post(url, *COMPLETION, key) for key in keys] == [401, 200, 200])
        with SteadyClient(url, stream_tokens=10, period_s=0.3, key="second-key") as client:
            run_command(node, "rollout")
        client.assert_nothing_lost()
        wait_until_serving(node)
        assert "router: ok" in node.cli("verify").stdout
        node.kill()
        assert [post(url, *COMPLETION, key) for key in keys] == [401, 401, 200]
        assert post(url, *LISTING, "second-key") == 403


def list_warning_commands(node):
    commands = (("status",), ("check", "--quick"))
    return [words[0] for words in commands if "the endpoint is not authenticated" in node.cli(*words).stdout]


@pytest.mark.slow
def test_the_entry_of_an_upgraded_cluster_stays_open_until_the_file_closes_it(tmp_path):
    file = two_replicas(relay=False).changed(write_key(tmp_path, "first-key"))
    with start_old_cluster(file, release=VERSION_0_6_0) as nodes:
        node = nodes["n0"]
        # 0.6.0 leaves the entry open when a router gets its first relay.
        apply_changes(node, {"router.relay": True}, "--rollout", "--traffic-timeout=1s")
        node.upgrade(to=LAST_RELEASE)
        run_command(node, "restart", "relay")
        wait_until_serving(node)
        node.upgrade()
        url = node.router
        assert "no change" in run_command(node, "apply", "--rollout")
        text = node.config.read_text()
        assert "router.guard" in apply_changes(node, {"router.relay": {"max_wait": "5m"}}, "--rollout", code=2)
        node.config.write_text(text)
        wait_until_serving(node)
        assert post(url, *COMPLETION) == 200
        assert list_warning_commands(node) == ["status", "check"]

        apply_changes(node, {"router.guard": True}, "--rollout")
        assert [post(url, *COMPLETION), post(url, *LISTING), post(url, *COMPLETION, "first-key")] == [401, 401, 200]
        assert list_warning_commands(node) == []
