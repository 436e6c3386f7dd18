"""`--enable-fault-tolerance` of the fake vLLM: the contracts of 0.32 and 0.35."""

import json
import os
import signal

import psutil
import pytest

from tests.fake_vllm.servers import Background
from tests.support.etcd import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("forked_programs")

HEALTHY = {"status": "healthy"}
UNHEALTHY = {"status": "unhealthy", "fault_info": "RuntimeError"}
INVALID = [
    (None, "Invalid JSON format"),
    ({}, "'instruction' is required."),
    ({"instruction": "retry", "params": []}, "'params' must be an object."),
]


class Group:
    def __init__(self, lab, version, size, *flags, **config):
        self.base = "/fault_tolerance" if version == "0.32.0" else "/v1/fault_tolerance"
        self.outcome = lab.dir / "recovery"
        flags += ("--enable-fault-tolerance", "--fault-tolerance-config", json.dumps(config))
        flags += ("--fake-recovery-file", self.outcome, "--fake-load-time", 0, "--fake-token-time", 0.01)
        env = {"FAKE_VLLM_VERSION": version}
        self.ranks = [server.ready() for server in lab.group(size, flags, env=env)]

    def read_entry(self, rank):
        status = json.loads(self.ranks[rank].get(f"{self.base}/status")[1])
        (entry,) = status.pop("engines")
        assert (status, entry.pop("id")) == ({"schema_version": 1, "total_engines": 1}, rank)
        return entry

    def expect(self, ranks, entry):
        wait_until(lambda: all(self.read_entry(rank) == entry for rank in ranks))

    def expect_error(self, rank, text):
        wait_until(lambda: text in self.read_entry(rank).get("ft_error", ""))

    def apply(self, ranks, instruction, request_id, **params):
        """Return the request id of the last answer."""
        for rank in ranks:
            body = {"instruction": instruction, "request_id": request_id, "params": params}
            status, text = self.ranks[rank].request("POST", f"{self.base}/apply", body)
            answer = json.loads(text)
            assert (status, answer["message"]) == (202, f"Request accepted; poll {self.base}/status for updates.")
        return answer["request_id"]

    def check_invalid(self, *cases):
        for body, message in (*INVALID, *cases):
            status, text = self.ranks[0].request("POST", f"{self.base}/apply", body)
            error = {"message": message, "type": "Bad Request", "param": None, "code": 400}
            assert (status, json.loads(text)) == (400, {"error": error})


@pytest.fixture
def start_group(vllm_lab):
    return lambda *args, **config: Group(vllm_lab, *args, **config)


def get_ending(reply):
    return reply[0], reply[1]["choices"][0]["finish_reason"]


def test_retry_in_0_32(start_group):
    group = start_group("0.32.0", 2)
    first, second = group.ranks
    assert first.get("/v1/fault_tolerance/status") == (404, '{"detail": "Not Found"}')
    group.check_invalid(({"instruction": "scale_down"}, "Invalid instruction: 'scale_down'."))
    request_id = group.apply([0], "retry", "mine")
    assert request_id != "mine"
    error = "[FT] Rejecting retry on engine 0: status is HEALTHY"
    group.expect([0], {**HEALTHY, "last_ft_request_id": request_id, "ft_error": error})

    running = first.in_flight(max_tokens=2000)
    wait_until(lambda: first.metric("vllm:generation_tokens_total"))
    second.complete("[fake:crash]")
    group.expect([0, 1], UNHEALTHY)
    assert get_ending(running.result()) == (200, "abort")
    assert running.result()[1]["choices"][0]["text"]
    assert (first.get("/health")[0], first.load()) == (200, 0)

    waiting = first.in_flight(max_tokens=1)
    group.apply([0], "retry", "one")
    assert first.hangs()
    assert group.read_entry(0) == UNHEALTHY
    group.outcome.write_text("fail")
    group.apply([1], "retry", "another")
    for rank in (0, 1):
        group.expect_error(rank, "Worker failed with error ''")
    group.outcome.unlink()
    group.apply([0, 1], "retry", "")
    group.expect([0, 1], HEALTHY)
    assert get_ending(waiting.result()) == (200, "length")


def test_0_32_does_not_recover_from_a_death(start_group):
    group = start_group("0.32.0", 2, engine_recovery_timeout_sec=10)
    first, second = group.ranks
    os.kill(second.engine(), signal.SIGKILL)
    second.gone(30)
    assert group.read_entry(0) == HEALTHY
    assert get_ending(first.complete()) == (200, "abort")
    group.apply([0], "retry", "")
    assert first.complete(timeout=30)[0] == 500
    for path in ("/health", "/fault_tolerance/status"):
        with pytest.raises(TimeoutError):
            first.get(path, timeout=0.4)
    assert {"vllm", "VLLM::DPCoordin"} <= set(first.members().values())


def test_retry_in_0_35(start_group):
    group = start_group("0.35.0", 2, request_failure_policy="recompute")
    first, second = group.ranks
    assert first.get("/fault_tolerance/status")[0] == 404
    group.check_invalid(
        ({"instruction": "retry"}, "'request_id' must be a non-empty string."),
        ({"instruction": "retry", "request_id": "a", "params": {"abort": 1}}, "'abort' must be a boolean."),
    )
    unhealthy = {**UNHEALTHY, "mask": [0, 0]}
    kept = Background(lambda: first.complete("[fake:crash]", timeout=60))
    group.expect([0, 1], unhealthy)
    assert "DIAGNOSING" in second.text()
    assert (second.complete()[0], second.get("/health")[0]) == (503, 200)

    group.outcome.write_text("hang")
    assert group.apply([0, 1], "retry", "a") == "a"
    group.apply([0], "retry", "b")
    assert group.read_entry(0) == {**unhealthy, "ft_state": "recovering", "last_ft_request_id": "a"}
    assert "another recovery is in progress" in first.text()
    with group.outcome.open("r+") as file:
        file.write("fail")
    failed = {"ft_state": "failed", "last_ft_request_id": "a", "ft_error": "[FT] Recovery vote failed"}
    group.expect([0, 1], unhealthy | failed)
    group.outcome.unlink()
    group.apply([0, 1], "retry", "c")
    group.expect([0, 1], HEALTHY)
    assert get_ending(kept.result()) == (200, "length")

    discarded = Background(lambda: first.complete("[fake:crash]", timeout=60))
    group.expect([0, 1], unhealthy)
    group.apply([0, 1], "retry", "d", abort=True)
    assert get_ending(discarded.result()) == (200, "abort")


def test_0_35_needs_the_same_request_id_on_all_ranks(start_group):
    group = start_group("0.35.0", 2, "--fake-join-timeout", 0.5)
    group.ranks[0].complete("[fake:crash]")
    group.expect([0, 1], {**UNHEALTHY, "mask": [0, 0]})
    for rank in (0, 1):
        group.apply([rank], "retry", f"only-{rank}")
    for rank in (0, 1):
        group.expect_error(rank, "[FT] Not all engines joined recovery round")
        assert group.read_entry(rank)["status"] == "unhealthy"


def test_scale_down_after_three_losses(start_group):
    group = start_group("0.35.0", 4)
    os.kill(group.ranks[0].engine(), signal.SIGKILL)
    group.apply([1], "scale_down", "idle", removed_dp_ranks=[0])
    group.expect_error(1, "status is HEALTHY")
    assert get_ending(group.ranks[3].complete()) == (200, "abort")
    group.expect([1, 2, 3], {**UNHEALTHY, "mask": [1, 0, 0, 0]})
    for removed, error in (([], "Invalid"), ([0, 1], "Invalid"), ([4], "Invalid"), ([0], "dp_master_ip")):
        group.apply([1], "scale_down", "invalid", removed_dp_ranks=removed)
        group.expect_error(1, error)
    master = {"dp_master_ip": "127.0.0.1", "dp_store_port": free_port()}
    group.apply([1, 2, 3], "scale_down", "a", removed_dp_ranks=[0], **master)
    group.expect([1, 2, 3], HEALTHY)
    assert master["dp_store_port"] in {
        c.laddr.port for c in psutil.Process(group.ranks[1].engine()).net_connections()
    }

    # The ranks run dummy batches now, so they detect a loss without a request.
    os.kill(group.ranks[2].worker(), signal.SIGKILL)
    group.expect([2], {"status": "dead"})
    group.expect([1, 3], {**UNHEALTHY, "mask": [1, 0, 1, 0]})
    group.apply([1, 3], "scale_down", "b", removed_dp_ranks=[2])
    group.expect([1, 3], HEALTHY)
    assert group.ranks[1].serves()
    assert group.ranks[3].serves()

    group.outcome.write_text("fail")
    os.kill(group.ranks[3].engine(), signal.SIGKILL)
    group.expect([1], {**UNHEALTHY, "mask": [1, 0, 1, 1]})
    group.apply([1], "scale_down", "c", removed_dp_ranks=[3])
    failed = {"ft_state": "failed", "last_ft_request_id": "c", "ft_error": "[FT] Recovery vote failed"}
    group.expect([1], {"status": "dead", **failed})
    assert group.ranks[1].get("/health")[0] == 200
