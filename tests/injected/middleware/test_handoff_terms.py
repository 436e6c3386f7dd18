"""The terms that prefill's scheduler adds to a handoff, and the requests that decode's scheduler refuses for them."""

import json
from types import SimpleNamespace

import pytest

from yrnode.injected.middleware import handoff_terms
from yrnode.injected.middleware.handoff_terms import EXPIRED, KEY, OTHER_PROMPT, OTHER_WEIGHTS

WEIGHTS = {"a.safetensors": b"1111", "config.json": b"{}"}
PROMPT = [1, 2, 3]
V1, V2 = {"remote_port": 1}, {"remote_kv_lease_duration": 120}


class MooncakeConnector:
    pass


class Scheduler:
    """Like the connectors of hybrid models, it shortens the prompt of a prefill."""

    def __init__(self, model, files, params=V1):
        model.mkdir()
        for name, content in files.items():
            (model / name).write_bytes(content)
        self.vllm_config = SimpleNamespace(
            model_config=SimpleNamespace(model=str(model)),
            kv_transfer_config=SimpleNamespace(kv_connector_extra_config={}),
        )
        self.connector = MooncakeConnector()
        self.requests = {}
        self._params = params
        handoff_terms.add_terms(self)

    def add_request(self, request):
        self.requests["r"] = request
        if request.kv_transfer_params.get("do_remote_decode"):
            request.prompt_token_ids.pop()

    def _connector_finished(self, request):
        return True, {"do_remote_prefill": True, **self._params}

    def update_from_output(self, step, output):
        return output.kv_connector_output.invalid_block_ids

    def submit(self, tokens, params):
        request = SimpleNamespace(prompt_token_ids=list(tokens), kv_transfer_params=params, is_finished=lambda: False)
        self.add_request(request)
        return request

    def hand_off(self):
        return json.loads(json.dumps(self._connector_finished(self.submit(PROMPT, {"do_remote_decode": True}))[1]))

    def is_refused(self):
        report = SimpleNamespace(finished_recving={"r"}, invalid_block_ids=set())
        return self.update_from_output(None, SimpleNamespace(kv_connector_output=report)) == {"r"}


@pytest.fixture
def clock(monkeypatch):
    now = SimpleNamespace(s=0.0)
    monkeypatch.setattr(handoff_terms, "time", SimpleNamespace(monotonic=lambda: now.s))
    return now


@pytest.mark.parametrize(
    ("files", "is_refused"),
    [
        (WEIGHTS, False),
        (WEIGHTS | {"config.json": b'{"edited": 1}'}, False),
        (WEIGHTS | {"mtp.safetensors": b"3"}, False),
        ({"a.safetensors": b"22"}, False),
        ({"a.safetensors": b"2222"}, True),
    ],
    ids=["a copy", "another configuration", "a draft layer", "another quantization", "a fine-tune"],
)
def test_only_other_content_in_the_same_files_is_refused(tmp_path, caplog, files, is_refused):
    decode = Scheduler(tmp_path / "decode", files)
    decode.submit(PROMPT, Scheduler(tmp_path / "prefill", WEIGHTS).hand_off())
    assert decode.is_refused() == (OTHER_WEIGHTS in caplog.text) == is_refused


def shard(tensors, count=1, dtype="BF16", **metadata):
    """Return the files of a model with two layers, whose tensors are in `count` safetensors files."""
    files = {"config.json": b'{"num_hidden_layers": 2}'}
    for number in range(count):
        header, data = {"__metadata__": metadata}, b""
        for name, content in list(tensors.items())[number::count]:
            header[name] = {"dtype": dtype, "shape": [len(content)], "data_offsets": [len(data), len(data + content)]}
            data += content
        text = json.dumps(header).encode()
        files[f"{number}-of-{count}.safetensors"] = len(text).to_bytes(8, "little") + text + data
    return files


BASE = {f"model.layers.1.experts.{number}.w": bytes([number]) * 9000 for number in range(3)} | {"norm": b"12"}
TUNED, TUNED_EXPERT = BASE | {"norm": b"13"}, BASE | {"model.layers.1.experts.0.w": b"x" * 9000}
DRAFTS = {"model.layers.2.w": b"3", "mtp.layers.0.w": b"4"}


@pytest.mark.parametrize(
    ("files", "is_refused"),
    [
        pytest.param(shard(BASE, 3), False, id="other shards"),
        pytest.param(
            shard(dict(reversed(BASE.items())), saved="again"), False, id="another order and other metadata"
        ),
        pytest.param(shard(BASE | DRAFTS, 2), False, id="draft layers"),
        pytest.param(shard(TUNED, dtype="I8"), False, id="another quantization"),
        pytest.param(shard(TUNED, saved="1"), True, id="a fine-tune"),
        pytest.param(shard(TUNED, 3), True, id="a fine-tune in other shards"),
        pytest.param(shard(TUNED_EXPERT, 2), True, id="a fine-tune of the experts"),
        pytest.param(shard(TUNED, saved="1", by="me"), True, id="a fine-tune with further metadata"),
        pytest.param(shard(TUNED | {"lm_head.weight": b"5"}), True, id="a fine-tune with an untied head"),
        pytest.param(shard(BASE | {"model.layers.1.experts.2.w": b"x" * 9000}, saved="1"), True, id="another expert"),
        pytest.param(shard(TUNED | DRAFTS), True, id="a fine-tune with draft layers"),
    ],
)
def test_tensors_are_compared_however_they_are_sharded(tmp_path, files, is_refused):
    decode = Scheduler(tmp_path / "decode", files)
    decode.submit(PROMPT, Scheduler(tmp_path / "prefill", shard(BASE, saved="1")).hand_off())
    assert decode.is_refused() == is_refused


@pytest.mark.parametrize(("tensors", "is_refused"), [(BASE, False), (TUNED, True), (TUNED | DRAFTS, False)])
def test_a_quantized_model_with_draft_layers_may_have_other_values(tmp_path, tensors, is_refused):
    decode = Scheduler(tmp_path / "decode", shard(tensors, 2, "I8"))
    decode.submit(PROMPT, Scheduler(tmp_path / "prefill", shard(BASE, 1, "I8")).hand_off())
    assert decode.is_refused() == is_refused


@pytest.mark.parametrize(("tensors", "is_refused"), [(BASE, False), (TUNED, True)])
def test_a_prefill_of_the_last_release_is_compared_by_its_files(tmp_path, tensors, is_refused):
    handoff = Scheduler(tmp_path / "prefill", shard(BASE)).hand_off()
    for key in ("layout", "tensors"):
        handoff[KEY].pop(key, None)
    decode = Scheduler(tmp_path / "decode", shard(tensors))
    decode.submit(PROMPT, handoff)
    assert decode.is_refused() == is_refused


@pytest.mark.parametrize(
    ("tokens", "is_refused"), [(PROMPT, False), ([*PROMPT, 4], False), ([*PROMPT, 4, 5], True), ([1, 2, 4], True)]
)
def test_the_blocks_of_another_prompt_are_refused(tmp_path, caplog, tokens, is_refused):
    decode = Scheduler(tmp_path / "decode", WEIGHTS)
    decode.submit(tokens, Scheduler(tmp_path / "prefill", WEIGHTS).hand_off())
    assert decode.is_refused() == (OTHER_PROMPT in caplog.text) == is_refused


@pytest.mark.parametrize(("params", "waited_s", "is_refused"), [(V1, 400, False), (V1, 470, True), (V2, 470, False)])
def test_blocks_are_refused_after_a_lease_that_is_not_renewed(tmp_path, clock, caplog, params, waited_s, is_refused):
    decode = Scheduler(tmp_path / "decode", WEIGHTS)
    decode.submit(PROMPT, Scheduler(tmp_path / "prefill", WEIGHTS, params).hand_off())
    clock.s += waited_s
    assert decode.is_refused() == (EXPIRED in caplog.text) == is_refused
    clock.s += 1000
    assert not decode.is_refused(), "the blocks that it receives after a preemption are not prefill's"


@pytest.mark.parametrize("terms", [{}, {KEY: None}, {KEY: "x"}, {KEY: {"valid_s": "x"}}])
def test_a_handoff_without_valid_terms_is_accepted(tmp_path, terms):
    decode = Scheduler(tmp_path / "decode", WEIGHTS)
    decode.submit(PROMPT, {"do_remote_prefill": True, **terms})
    assert not decode.is_refused()
