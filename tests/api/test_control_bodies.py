"""A control request needs the JSON types of its OpenAPI document, unless a release has accepted others."""

from dataclasses import asdict, replace

import pytest

from tests.support.features import FEATURE_ROUTES
from yrnode.api.control import CONTROL_ROUTES

ROLLBACK = {"target": "serve", "revision": "2-abc", "failure": "fails requests"}
RELEASED = {
    "apply": ({"number": "1", "dry_run": 1}, {"number": 1, "dry_run": True}),
    "rollout": ({"target": "serve", "drain_s": "5", "force": "yes"}, {"drain_s": 5.0, "force": True}),
    "replace": ({"old": "n1", "dry_run": "true"}, {"dry_run": True}),
    "revisions": ({"numbers": ["1", 2.0]}, {"numbers": [1, 2]}),
    "recover-etcd": ({"dry_run": 1}, {"dry_run": True}),
    "notify": ({"test": 0}, {"test": False}),
}
"""A body that each of these routes accepts, and the values that it stands for."""


@pytest.fixture
def post(node, unix, monkeypatch):
    """Return a function that sends a request to a handler which returns the parsed body."""

    async def echo(_, body):
        return asdict(body)

    async def send(name, body):
        key = f"POST /control/{name}"
        routes = CONTROL_ROUTES if key in CONTROL_ROUTES else node.features.routes
        monkeypatch.setitem(routes, key, replace(routes[key], handler=echo))
        async with unix.post(f"/control/{name}", json=body) as response:
            return response.status, await response.json()

    return send


@pytest.mark.parametrize(
    ("name", "body", "field"),
    [
        ("traffic-check", {"groups": {}, "has_new_image": 0}, "has_new_image"),
        ("traffic-check", {"groups": {}, "has_new_image": "no"}, "has_new_image"),
        ("rollback", {**ROLLBACK, "drain_s": "5"}, "drain_s"),
        ("rollback", {**ROLLBACK, "drain_s": True}, "drain_s"),
        ("rollback", {**ROLLBACK, "drain_s": 10**400}, "drain_s"),
        ("rollback", {**ROLLBACK, "drain_s": float("nan")}, "drain_s"),
    ],
)
async def test_a_value_of_another_type_is_rejected(post, name, body, field):
    status, response = await post(name, body)
    assert status == 400
    assert response["error"].startswith(f"invalid request: {field}: ")


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("traffic-check", {"groups": {"blue": ["green"]}, "has_new_image": True, "only_errors": ["blue"]}),
        ("rollback", {**ROLLBACK, "drain_s": 5}),
        ("rollback", {**ROLLBACK, "drain_s": 2.5}),
    ],
)
async def test_the_documented_types_are_accepted(post, name, body):
    assert await post(name, body) == (200, body)


@pytest.mark.parametrize("name", RELEASED)
async def test_a_released_route_still_converts_values(post, name):
    body, expected = RELEASED[name]
    status, parsed = await post(name, body)
    assert status == 200
    assert {key: parsed[key] for key in expected} == expected


def test_no_later_route_converts_values():
    routes = CONTROL_ROUTES | FEATURE_ROUTES
    assert {name.rpartition("/")[2] for name, route in routes.items() if route.converts_values} == RELEASED.keys()
