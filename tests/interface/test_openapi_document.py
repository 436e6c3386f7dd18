"""The OpenAPI document is complete, and costs nothing until it is requested."""

import contextlib
import http.client
import json
import subprocess
import sys

import pytest
import schemathesis

from tests.api.api_thread import served
from tests.api.fake_node_handle import FakeNodeHandle
from tests.api.incident_states import emit_incident
from tests.interface.described_json import ROUTES, build_all_schemas, list_violations
from tests.interface.full_scrape import list_snapshots
from tests.interface.real_answers import SocketConnection, fetch_document
from tests.support.features import FEATURE_ROUTES
from yrnode.api.control import REQUESTS, create_control_app
from yrnode.api.routes import READ_ROUTES
from yrnode.cli.main import COMMANDS
from yrnode.interface.outputs import COMMAND_OUTPUTS
from yrnode.model.event import EventType


def list_served_routes(directory):
    app = create_control_app(FakeNodeHandle(directory))
    routes = {f"{route.method} {route.resource.canonical}" for route in app.router.routes() if route.method != "HEAD"}
    routes.remove("POST /control/{request}")
    return routes | {f"POST /control/{name}" for name in REQUESTS} | FEATURE_ROUTES.keys()


@pytest.mark.parametrize("is_socket", [False, True])
def test_each_listener_serves_a_valid_document_of_its_routes(tmp_path, is_socket):
    with served(tmp_path) as api:
        connection = SocketConnection(api.path) if is_socket else http.client.HTTPConnection("127.0.0.1", api.port)
        document = fetch_document(connection)
    schemathesis.openapi.from_dict(document).validate()
    described = {f"{method.upper()} {path}" for path, methods in document["paths"].items() for method in methods}
    assert described == (list_served_routes(tmp_path) if is_socket else READ_ROUTES.keys() | {"GET /availability"})


def test_the_answers_of_a_node_with_a_start_an_incident_and_a_pending_rollout_match(tmp_path):
    errors = set()
    with served(tmp_path) as api:
        api.loop.call_soon_threadsafe(emit_incident, api.node, "serve/1", EventType.INCIDENT_CLOSED)
        for api.node.state in list_snapshots():
            for path in ("/livez", "/readyz", "/health", "/status", "/incidents", "/starts", "/cache", "/events"):
                with contextlib.closing(SocketConnection(api.path)) as connection:
                    connection.request("GET", path)
                    errors |= list_violations(f"GET {path}", [json.load(connection.getresponse())])
    assert not errors


def test_every_command_has_a_described_output():
    # `etcdctl` prints the output of another program.
    assert {subject.split()[0] for subject in COMMAND_OUTPUTS} - {"error"} == COMMANDS.keys() - {"run", "etcdctl"}


def test_every_key_has_a_meaning():
    named = build_all_schemas()[1]
    keys = [(name, *item) for name, schema in named.items() for item in schema.get("properties", {}).items()]
    assert [f"{name}.{key}" for name, key, value in keys if "description" not in value] == []


def test_answers_may_get_further_keys_and_values():
    requests = {route.body.__name__ for route in ROUTES.values() if route.body}
    text = json.dumps({name: schema for name, schema in build_all_schemas()[1].items() if name not in requests})
    assert [word for word in ('"additionalProperties": false', '"enum"', '"const"') if word in text] == []


def test_the_daemon_and_the_commands_load_no_description():
    code = (
        "import sys, yrnode.cli.daemon; from yrnode.cli import main; list(map(main.create_parser, main.COMMANDS));"
        "print(*(name for name in sys.modules if name.startswith(('yrnode.interface.', 'yrnode.api.openapi'))))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == ["yrnode.interface.doc"]
