"""The bridge between vllm-ascend's keys and those that datasystem 0.8 accepts."""

from types import SimpleNamespace

import pytest

from yrnode.injected.cache_plugin.bridge import bridge_client


def create_client(stored, **further_methods):
    methods = {
        "exist": lambda _, keys: [key in stored for key in keys],
        "mset_d2h": lambda _, keys: stored.extend(keys),
        "mget_h2d": lambda _, keys: [key for key in keys if key not in stored],
    }
    module = SimpleNamespace(HeteroClient=type("HeteroClient", (), methods | further_methods))
    bridge_client(module)
    return module.HeteroClient()


@pytest.mark.parametrize("model", ["GLM-5.2", "my model", "模型", "m" * 300])
def test_an_invalid_key_is_converted_and_a_failed_one_is_reported_by_its_own_name(model):
    stored = []
    client = create_client(stored)
    keys = ["glm_5-w8@pp_rank:0@1", f"{model}@1", f"{model}@2"]
    client.mset_d2h(keys[:2])
    assert stored[0] == keys[0]
    assert len(bytes.fromhex(stored[1])) == 32
    assert client.batch_is_exist(keys) == [1, 1, 0]
    assert client.mget_h2d(keys) == keys[2:]


def test_a_later_client_keeps_its_methods_and_keys():
    stored = []
    client = create_client(stored, batch_is_exist=lambda *_: "its own")
    client.mset_d2h(["GLM-5.2"])
    assert (client.batch_is_exist([]), stored) == ("its own", ["GLM-5.2"])
