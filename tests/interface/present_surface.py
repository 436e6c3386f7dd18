"""The surface of this checkout, without starting a stack. See `surface_lines`.

Commands and flags come from the parsers, metrics from a scrape, and JSON from the types that mypy holds the code to.
"""

import contextlib
import io
import tempfile
from pathlib import Path

from tests.api.fake_node_handle import FakeNodeHandle
from tests.interface import describe_program
from tests.interface.described_json import ROUTES, add_old_keys, build_all_schemas, list_examples, resolve
from tests.interface.event_reasons import describe_event_reasons
from tests.interface.full_scrape import scrape_all_metrics
from tests.interface.surface_lines import SURFACES, describe_file_schema, describe_json, describe_metrics, walk_json
from yrnode import __version__
from yrnode.api.control import REQUESTS, create_control_app
from yrnode.cli.main import COMMANDS, create_parser
from yrnode.compat.deprecated import names, reload
from yrnode.compat.deprecated.commands import HIDDEN_COMMANDS, parse_arguments
from yrnode.compat.deprecated.json_keys import add_deprecated_keys, translate_request
from yrnode.config.cluster import Cluster
from yrnode.model.event import EventType
from yrnode.model.resources import Resource, ResourceUse
from yrnode.node.detectors import DETECTORS
from yrnode.node.problems import report_problems
from yrnode.node.state import NodeState
from yrnode.programs.health_checks import list_checks
from yrnode.telemetry.events import EventLog

PRESENT = SURFACES / f"{__version__}.txt"


def describe_present():
    return {
        *_describe_commands(),
        *_describe_routes(),
        *_describe_answers(),
        *_describe_file(),
        *(line for text in scrape_all_metrics() for line in describe_metrics(text)),
        *describe_program.list_variables(),
        *describe_program.list_event_names(),
        *describe_event_reasons(describe_program.SOURCE),
        *_describe_resource_event(),
        *(f"event what={add_deprecated_keys('events', {'type': kind.value})['what']}" for kind in EventType),
    }


def _describe_resource_event():
    """Its cause passes the store of problems, so the source does not show its reason."""
    state = NodeState({}, resources=(ResourceUse(Resource.HOST_FILES, 9, 10, "host", low_since=0.0),))
    events = EventLog(None)
    report_problems(state, events, "resources", DETECTORS["resources"](state.create_snapshot(0.0)))
    return [f"event type={event.type.value} reason={event.reason}" for event in events.list_events_after(0)]


def _describe_commands():
    for command in (*COMMANDS, *HIDDEN_COMMANDS):
        parser = create_parser(command)
        # This adds the deprecated flags.
        with contextlib.suppress(SystemExit), contextlib.redirect_stdout(io.StringIO()):
            parse_arguments(parser, ["--help"])
        yield from describe_program.describe_parser(command, parser)
        for action in parser._actions:
            if action.choices and action.type:
                yield from (f"choice {command} {old}" for old in names.DRILLS if action.type(old) in action.choices)


def list_served_routes():
    with tempfile.TemporaryDirectory() as directory:
        app = create_control_app(FakeNodeHandle(Path(directory)))
    routes = {f"{route.method} {route.resource.canonical}" for route in app.router.routes() if route.method != "HEAD"}
    routes.remove("POST /control/{request}")
    return routes | {f"POST /control/{name}" for name in REQUESTS}


def _list_subjects(name):
    """The route or command, and its deprecated names."""
    old_drills = (f"drill-{old}" for old in names.DRILLS)
    return [
        name,
        *(f"POST /control/{old}" for old in old_drills if name == f"POST /control/{translate_request(old)}"),
    ]


def _describe_routes():
    yield f"route POST /control/{reload.REQUEST}"
    for name in list_served_routes():
        body = resolve(build_all_schemas()[0].get(f"{name} body", {})).get("properties", {})
        old_keys = [old for old, new in names.REQUEST_KEYS.items() if new in body and name != "POST /control/rollout"]
        for subject in _list_subjects(name):
            yield f"route {subject}"
            yield from (f"parameter {subject} {key}" for key in (*ROUTES[name].query, *body, *old_keys))


def _describe_answers():
    for name, schema in build_all_schemas()[0].items():
        examples = [] if name.endswith(" body") else list_examples(schema)
        for subject in _list_subjects(name):
            yield from (line for value in examples for line in describe_json(subject, add_old_keys(name, value)))
        if name.startswith("GET"):
            found = (item for value in examples for item in walk_json(name, value))
            yield from (f"value {name} {path}={item}" for path, item in found if _is_state(path, item))


def _is_state(path, item):
    """Event types and reasons have their own lines."""
    return item and isinstance(item, str) and not path.endswith((".type", ".reason"))


def _describe_file():
    yield from describe_file_schema(Cluster.model_json_schema())
    yield from (f"check {key}" for key in list_checks())
    for section, key in names.FILE_KEYS:
        yield f"check {key}" if section == "checks" else f"file {section}.{key}"
