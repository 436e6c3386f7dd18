"""A rollout drops the tool flags of two replicas of the real vllm-ascend, while clients use tools."""

import pytest

from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import READY_S, build_group
from tests.support.chat_traffic import TOOL_FLAGS, TOOLS, ChatTraffic, build_chat
from tests.support.cluster_file import REMOVED
from tests.support.relayed_node import relayed
from tests.support.revisions import change_file, run_command
from tests.support.windows import LEASE

pytestmark = [pytest.mark.ascend, pytest.mark.heavy, pytest.mark.one_release, pytest.mark.timeout(1800)]
GROUPS = ("blue", "green")


@pytest.mark.windows({LEASE: 20})
def test_it_is_rolled_back_and_no_client_gets_400(lab):
    group = build_group(lab, {}, args=TOOL_FLAGS, env=RANK_ENV | lab.quick_env)
    with relayed(dict.fromkeys(GROUPS, group), programs={"vllm": lab.vllm, "python": lab.python}) as node:
        node.wait_for_state()
        change_file(node, {f"groups.{name}.args.{flag}": REMOVED for name in GROUPS for flag in TOOL_FLAGS})
        with ChatTraffic(node.url, lambda number: build_chat(number, tools=TOOLS, max_tokens=4), per_s=2) as traffic:
            node.wait("requests", lambda: traffic.statuses.total() >= 10)
            output = run_command(node, "apply", "--rollout", "--traffic-timeout=1m", code=1, timeout=READY_S)
            node.wait("the rollback", lambda: node.status()["groups"]["blue"]["generation"] == 3)
            node.wait_for_state()
        assert "status 400: tool calls need --enable-auto-tool-choice and --tool-call-parser" in output
        assert "blue rolls back to revision 1" in output
        assert set(traffic.statuses) == {200}
        assert node.status()["groups"]["green"]["generation"] == 1
