"""A rank ends a request on its scheduler's evidence, and the relay repeats it once."""

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from tests.injected.middleware.test_handoff import stages  # noqa: F401
from tests.support.waiting import until
from yrnode.injected.middleware import switch
from yrnode.injected.middleware.stalls import NAME_HEADER, Obstacle
from yrnode.programs.vllm.checks.stalled_requests import exchange_stall_files

LIMIT_S = 0.1
SHORT = dict.fromkeys(Obstacle, LIMIT_S)
LONG = dict.fromkeys(Obstacle, 1000)
LIMITS = {obstacle: 1000 if obstacle.may_be_work else LIMIT_S for obstacle in Obstacle}
RECEIVING = "WAITING_FOR_REMOTE_KVS"


class Scene:
    """One rank in the given role, whose sequences the test moves."""

    def __init__(self, pair, role):
        self.pair = pair
        self.rank = pair.prefill if role == "prefill" else pair.decode

    def read_report(self, limits):
        return [(each.request_id, each.obstacle) for each in exchange_stall_files(self.rank.directory, limits)]

    async def submit(self, url="", **fields):
        """Return the task of a request, and its last sequence."""

        async def post():
            relay = self.pair.relay
            headers = {"X-Request-Id": "mine"} | ({} if url else {NAME_HEADER: "forged name"})
            body = {"prompt": "text", **fields}
            async with relay.http.post(f"{url or relay.url}/v1/completions", json=body, headers=headers) as response:
                return response.status, await response.text()

        count = len(self.rank.submitted) + fields.get("n", 1)
        self.rank.is_paused = True
        answer = asyncio.create_task(post())
        await until(lambda: len(self.rank.submitted) == count)
        self.rank.is_paused = False
        return answer, self.rank.submitted[-1]

    async def assert_left_alone(self, answer, sequence, limits=LIMITS, rounds=20):
        """It outlasts the limit, while another request overtakes it."""
        self.read_report(limits)
        assert (await self.pair.post(prompt="other"))[0] == 200
        rounds += self.rank.questions
        await until(lambda: self.rank.questions >= rounds or answer.done())
        assert not answer.done()
        self.rank.finish(sequence)
        assert (await answer)[0] == 200


@pytest.fixture
def role():
    return "replica"


@pytest.fixture
async def scene(stages, role):  # noqa: F811
    scene = Scene(stages, role)
    (scene.rank.directory / switch.OFF_FILE).touch()
    if role == "replica":
        backends = [{"url": scene.rank.url, "group": "d"}]
        await stages.relay.publish(backends=backends, stage_backends=[], prefill_groups={}, has_stages=False)
    return scene


def obstruct(scene, sequence, obstacle):
    if obstacle is Obstacle.FORGOTTEN:
        del scene.rank.requests[sequence.request_id]
    elif obstacle is Obstacle.GRAMMAR:
        sequence.structured_output_request = SimpleNamespace(_grammar=Future())
    else:
        sequence.move("RUNNING" if obstacle is Obstacle.SKIPPED else RECEIVING, 4)
    if obstacle is Obstacle.LOST_TRANSFER:
        scene.pair.prefill.requests.clear()


@pytest.mark.parametrize(
    ("role", "obstacle", "is_stream"),
    [
        ("replica", Obstacle.FORGOTTEN, True),
        ("replica", Obstacle.SKIPPED, False),
        ("replica", Obstacle.GRAMMAR, False),
        ("prefill", Obstacle.LOAD, True),
        ("decode", Obstacle.TRANSFER, False),
        ("decode", Obstacle.LOST_TRANSFER, True),
    ],
)
async def test_a_stuck_request_is_reported_and_repeated(scene, obstacle, is_stream):
    answer, sequence = await scene.submit(stream=is_stream)
    obstruct(scene, sequence, obstacle)
    await until(lambda: scene.read_report(LONG) == [("mine", obstacle)])
    await until(lambda: not scene.read_report(SHORT))
    status, text = await answer
    assert (status, text.count("choices"), "aborted" in text) == (200, 1, False)
    assert len(scene.rank.submitted) == 2
    if obstacle is Obstacle.TRANSFER:
        assert scene.pair.prefill.submitted[0].request_id not in scene.pair.prefill.released


async def assert_two_attempts(scene, obstacle):
    scene.read_report(LIMITS)
    answer, sequence = await scene.submit()
    scene.rank.is_paused = True
    obstruct(scene, sequence, obstacle)
    await until(lambda: len(scene.rank.submitted) == 2)
    obstruct(scene, scene.rank.submitted[1], obstacle)
    await until(answer.done)
    status, text = answer.result()
    assert (status, "request_stuck" in text, len(scene.rank.submitted)) == (504, True, 2)


async def test_a_request_is_repeated_only_once(scene):
    await assert_two_attempts(scene, Obstacle.SKIPPED)


@pytest.mark.parametrize("role", ["decode"])
async def test_so_is_one_whose_transfer_outlasts_the_connector(scene, monkeypatch):
    monkeypatch.setenv("VLLM_MOONCAKE_ABORT_REQUEST_TIMEOUT", "2")
    await assert_two_attempts(scene, Obstacle.TRANSFER)


@pytest.mark.parametrize(
    ("role", "status", "tokens_per_step"),
    [
        pytest.param("replica", "WAITING", 0, id="queued"),
        pytest.param("replica", "PREEMPTED", 0, id="preempted"),
        pytest.param("replica", RECEIVING, 0, id="a slow load"),
        pytest.param("decode", RECEIVING, 0, id="a slow transfer"),
        pytest.param("prefill", "RUNNING", 2048, id="a long prompt"),
        pytest.param("replica", "RUNNING", 1, id="a long response without a stream"),
    ],
)
async def test_a_slow_request_is_not_stuck(scene, status, tokens_per_step):
    answer, sequence = await scene.submit()
    sequence.move(status, 4, tokens_per_step)
    await scene.assert_left_alone(answer, sequence)


async def test_a_request_behind_a_long_prompt_is_not_stuck(scene):
    first_answer, first = await scene.submit()
    answer, sequence = await scene.submit()
    first.move("RUNNING", 0, 2048)
    sequence.move("RUNNING", 4)
    await scene.assert_left_alone(answer, sequence)
    first_answer.cancel()


async def test_a_finished_sequence_is_not_a_forgotten_one(scene):
    answer, sequence = await scene.submit(n=2)
    scene.rank.finish(scene.rank.submitted[0])
    await scene.assert_left_alone(answer, sequence)


@pytest.mark.parametrize("role", ["decode"])
async def test_a_request_that_is_queued_after_its_transfer_is_not_stuck(scene):
    answer, sequence = await scene.submit()
    obstruct(scene, sequence, Obstacle.LOST_TRANSFER)
    scene.rank.received_ids.add(sequence.request_id)
    await scene.assert_left_alone(answer, sequence)


async def test_a_paused_engine_has_no_stuck_requests(scene):
    answer, sequence = await scene.submit()
    scene.rank.pause_state = "PAUSED_ALL"
    sequence.move("RUNNING", 4)
    await scene.assert_left_alone(answer, sequence)


async def test_the_time_of_a_long_step_does_not_count(scene):
    scene.rank.step_s = 0.3
    answer, sequence = await scene.submit()
    sequence.move("RUNNING", 4)
    await scene.assert_left_alone(answer, sequence, dict.fromkeys(Obstacle, 0.3), rounds=4)


async def test_nothing_is_cancelled_without_the_limits_of_a_daemon(scene):
    answer, sequence = await scene.submit()
    obstruct(scene, sequence, Obstacle.FORGOTTEN)
    await scene.assert_left_alone(answer, sequence, {})


async def test_a_request_without_a_relay_is_not_cancelled(scene):
    queued, _ = await scene.submit()
    answer, sequence = await scene.submit(scene.rank.url)
    obstruct(scene, sequence, Obstacle.FORGOTTEN)
    await scene.assert_left_alone(answer, sequence)
    queued.cancel()
