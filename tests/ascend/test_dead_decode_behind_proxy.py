"""The real sample proxy answers 200 with an empty body while the real decode group behind it fails."""

import os
import signal

import pytest

from tests.support.ascend_cluster import MODEL, READY_S, ROUTER, build_prefill_decode_file, running
from tests.support.rank_client import check

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]
DECODE = "rank/decode/0"


def get_service(node):
    return node.status()["service"]


def test_decode_is_named_and_is_the_only_one_to_restart(lab, tmp_path):
    # The cache worker shows that the machine of decode is up while its daemon is away.
    with running(build_prefill_decode_file(lab, cache=True), 2) as cluster:
        first, second = cluster["n0"], cluster["n1"]
        cluster.wait("a test", lambda: check(first, "completion", "router")[0] == "ok", 120)
        others = {name: first.pids()[name] for name in ("router", "rank/prefill/0")}

        # While its daemon is away, nothing takes the dead rank out of the proxy.
        pid = second.pids()[DECODE]
        second.kill()
        os.killpg(os.getpgid(pid), signal.SIGKILL)
        body = {"model": MODEL, "prompt": "a question", "max_tokens": 4}
        print("the proxy answers", first.request(f"{ROUTER}/v1/completions", body))
        first.wait("the headline", lambda: get_service(first)["state"] == "not-serving", 120)
        first.wait("the name", lambda: "decode" in get_service(first)["parts"], 120)

        second.start()
        cluster.wait("an answer", lambda: first.chat(ROUTER) == "aaaa", READY_S)
        cluster.wait("the headline", lambda: get_service(first)["state"] == "serving", 120)
        assert {name: first.pids()[name] for name in others} == others
        assert not first.find_events("remedy-started")
