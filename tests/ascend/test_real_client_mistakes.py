"""Through the relay, each release answers a client's mistake as one."""

import pytest

from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import MODEL, build_group
from tests.support.client_mistakes import assert_that_mistakes_get_400
from tests.support.relayed_node import relayed
from tests.support.text_client import TextClient

pytestmark = [pytest.mark.ascend, pytest.mark.releases("0.23.0.post1", "0.35.0rc1")]


async def test_a_mistake_gets_400_in_the_form_of_its_api(lab, http):
    group = build_group(lab, {}, env=RANK_ENV | lab.quick_env)
    with relayed({"serve": group}, programs={"vllm": lab.vllm, "python": lab.python}) as node:
        node.wait_for_state()
        await assert_that_mistakes_get_400(
            node, TextClient(http, node.url), lab.release, MODEL, group["args"]["max-model-len"]
        )
