"""Incidents in the JSON of GET /status and GET /incidents."""

from tests.api.fake_node_handle import R0, START
from tests.api.incident_states import PORT_IN_USE, create_restart, emit_incident
from yrnode.model.event import EventType


async def get(session, path, **query):
    async with session.get(path, params=query, raise_for_status=True) as response:
        return await response.json()


async def test_a_serving_cluster_has_no_incidents(tcp):
    status = await get(tcp, "/status")
    assert (status["service"]["headline"], status["incidents"], status["problems"]) == ("SERVING", [], [])
    assert await get(tcp, "/incidents") == []


async def test_only_the_incident_names_the_culprit(node, tcp):
    node.state = create_restart()
    status = await get(tcp, "/status")
    (incident,) = status.pop("incidents")
    assert "SIGKILL" not in str(status)
    assert status["service"]["state"] == "not-serving"
    assert status["cluster_groups"]["serve"] == {
        "state": "restarting",
        "generation": 2,
        "revision": None,
        "incident": "serve/2",
    }
    assert incident["cause"] == "rank/serve/1 on n1 was killed by SIGKILL"
    assert (incident["kind"], incident["certainty"], incident["affected"]) == ("killed", "certain", ["serve"])
    assert (incident["duration_s"], incident["remaining_s"], incident["advice"]["action_needed"]) == (12, 90, False)


async def test_an_obstacle_replaces_the_advice_and_the_estimate(node, tcp):
    node.state = create_restart(obstacle=PORT_IN_USE)
    (incident,) = await get(tcp, "/incidents")
    advice = incident["advice"]
    assert (incident["kind"], incident["obstacle"]["detail"], incident["remaining_s"]) == ("killed", "pid 7", None)
    assert (advice["kind"], advice["action_needed"], advice["values"]["node"]) == ("port-in-use", True, "n1")


async def test_open_incidents_precede_past_ones_and_merged_ones_are_omitted(node, tcp):
    node.state = create_restart()
    for name in ("serve/2", "n1/1", "n1/2", "n1/3"):
        emit_incident(node, name, EventType.INCIDENT_OPENED)
    emit_incident(node, "n1/1", EventType.INCIDENT_CLOSED)
    emit_incident(node, "n1/2", EventType.INCIDENT_MERGED)
    found = await get(tcp, "/incidents")
    assert [(i["name"], i["state"]) for i in found] == [("serve/2", "open"), ("n1/3", "unknown"), ("n1/1", "closed")]
    assert (found[-1]["duration_s"], found[-1]["phases"]) == (75, {"stopped": 1.5, "ready": 75})


async def test_a_timeline_ends_with_its_incident(node, tcp):
    emit_incident(node, "serve/2", EventType.INCIDENT_OPENED)
    node.events.emit(R0, EventType.STARTING, START)
    emit_incident(node, "serve/2", EventType.INCIDENT_CLOSED)
    node.events.emit(R0, EventType.STOPPING, START)
    incident = await get(tcp, "/incidents", name="serve/2")
    assert [event["type"] for event in incident["timeline"]] == ["incident-opened", "starting", "incident-closed"]


async def test_an_unknown_name_is_rejected(tcp):
    async with tcp.get("/incidents?name=serve/9") as response:
        assert response.status == 400
        assert "serve/9" in (await response.json())["error"]


async def test_the_event_of_an_incident_is_streamed(node, tcp):
    emit_incident(node, "serve/2", EventType.INCIDENT_CLOSED)
    async with tcp.get("/events?since=0", headers={"Accept": "text/event-stream"}) as response:
        assert b'"phases": {"stopped": 1.5' in await response.content.readuntil(b"\n\n")
