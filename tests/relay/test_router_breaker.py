"""Behind a relay, the circuit breaker of vllm-router is off, so one client's bad requests block no other client."""

import pytest

from tests.node.revisions.two_revisions import TwoRevisions

FLAG = "--disable-circuit-breaker"


@pytest.mark.parametrize(
    ("settings", "has_flag"),
    [
        ({}, True),
        ({"router.kind": "ascend-proxy", "router.script": "/proxy.py"}, False),
        ({"router.args.disable-circuit-breaker": True}, True),
        ({"router.args.disable-circuit-breaker": False}, False),
        ({"router.args.cb-failure-threshold": 100}, False),
        ({"router.args.cb_timeout_duration_secs": 5}, False),
    ],
)
def test_the_breaker_is_off_behind_a_relay_unless_the_file_configures_it(settings, has_flag):
    spec = TwoRevisions({}, settings).state.components["router"].spec
    assert spec.argv.count(FLAG) == has_flag
