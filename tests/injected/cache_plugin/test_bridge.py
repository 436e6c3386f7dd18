"""The bridge between the calls and keys of vllm-ascend's backends and those that the datasystem's client accepts."""

from hashlib import sha256
from types import SimpleNamespace

import pytest

from yrnode.injected.cache_plugin.bridge import bridge_client

OPTIONS = {"enable_exclusive_connection": True, "enable_remote_h2d": True}


class Store:
    def exist(self, keys):
        return [key in self.stored for key in keys]

    def mset_d2h(self, keys):
        self.stored += keys

    def mget_h2d(self, keys):
        return [key for key in keys if key not in self.stored]


class EarlyClient(Store):
    """Has the methods and some of the arguments of datasystem 0.8."""

    def __init__(self, host="", req_timeout_ms=0, enable_exclusive_connection=False, enable_remote_h2d=False):
        self.stored = []
        self.settings = (host, req_timeout_ms, enable_exclusive_connection, enable_remote_h2d)


class Client(Store):
    """The same for datasystem 0.10, whose methods do not call each other."""

    batch_is_exist = Store.exist
    mset_d2h_from_multi_buffers = Store.mset_d2h
    mget_h2d_from_multi_buffers = Store.mget_h2d

    def __init__(self, host="", req_timeout_ms=0):
        self.stored = []
        self.settings = (host, req_timeout_ms)


def bridge(client_class):
    module = SimpleNamespace(HeteroClient=type("HeteroClient", (client_class,), {}))
    bridge_client(module)
    return module.HeteroClient


@pytest.mark.parametrize(
    ("client_class", "save", "load"),
    [
        (EarlyClient, "mset_d2h", "mget_h2d"),
        (Client, "mset_d2h", "mget_h2d_from_multi_buffers"),
        (Client, "mset_d2h_from_multi_buffers", "mget_h2d"),
    ],
)
@pytest.mark.parametrize("model", ["my model", "~m", "a/b", "模型", "m" * 1023, "m\n"])
def test_an_invalid_key_is_converted_and_a_failed_one_is_reported_by_its_own_name(client_class, save, load, model):
    client = bridge(client_class)()
    keys = ["glm_5-w8@pp_rank:0@1", f"{model}@1", f"{model}@2"]
    getattr(client, save)(keys[:2])
    assert client.stored == [keys[0], sha256(keys[1].encode()).hexdigest()]
    assert client.batch_is_exist(keys) == client.exist(keys) == [1, 1, 0]
    assert getattr(client, load)(keys) == keys[2:]


@pytest.mark.parametrize("key", ["GLM-5.2@1", "m" * 256, "m" * 1024])
def test_dots_and_long_keys_are_converted_only_for_the_early_client(key):
    early, later = bridge(EarlyClient)(), bridge(Client)()
    early.mset_d2h([key, "m" * 255])
    later.mset_d2h([key])
    assert (early.stored, later.stored) == ([sha256(key.encode()).hexdigest(), "m" * 255], [key])


def test_only_the_known_options_are_dropped_and_only_if_the_client_lacks_them():
    assert bridge(EarlyClient)("host", req_timeout_ms=5, **OPTIONS).settings == ("host", 5, True, True)
    assert bridge(Client)("host", req_timeout_ms=5, **OPTIONS).settings == ("host", 5)
    with pytest.raises(TypeError, match="tenant"):
        bridge(Client)("host", tenant="a")
