"""What the scenarios of ranks wait for: restarts, incidents and problems."""

import contextlib
import json

QUICK_RESTARTS = {"max_delay": "1s", "group_max_delay": "1s"}
"""The `restarts` of a stack whose tests would otherwise wait ever longer after each fault."""


def get_generation(node, group="serve"):
    return node.status()["groups"].get(group, {}).get("generation", 0)


def count_failures(node, group="serve"):
    return node.status()["groups"][group]["failures"]


def get_last_event_number(node):
    return node.events()[-1]["seq"]


def list_events_after(node, number):
    return [event for event in node.events() if event["seq"] > number]


def wait_for_generation(node, generation, group="serve"):
    """Wait until the node is ready with this generation of the group. A later one fails the test."""

    def is_ready():
        status = node.status()
        ranks = [rank for name, rank in status["components"].items() if name.startswith(f"rank/{group}/")]
        return status["ready"] and all(rank["generation"] >= generation for rank in ranks)

    node.wait(f"generation {generation} of {group}", is_ready, 120)
    assert get_generation(node, group) == generation


@contextlib.contextmanager
def expect_restart(node, group="serve"):
    """After the block, the group must restart once and be ready. The yielded dictionary then has that event."""
    generation, number, event = get_generation(node, group), get_last_event_number(node), {}
    yield event
    event.update(node.wait_for_event(group, "group-restarting", number))
    wait_for_generation(node, generation + 1, group)


def wait_for_closed_incident(node, name):
    def find_closed():
        incidents = json.loads(node.get("/incidents")[1] or "[]")
        return next((each for each in incidents if (each["name"], each["state"]) == (name, "closed")), None)

    return node.wait(f"the end of the incident {name}", find_closed)


def find_problem(node, kind, text=""):
    """Return the first problem of this kind that has the text anywhere in it."""
    problems = node.status().get("problems", ())
    return next((each for each in problems if each["kind"] == kind and text in json.dumps(each)), None)


def wait_for_problem(node, kind, text=""):
    return node.wait(f"the problem {kind} with {text!r}", lambda: find_problem(node, kind, text), 120)


def wait_for_new_process(node, component, old_pid):
    def find_pid():
        found = node.component(component)
        return found.get("state") == "ready" and found["pid"] != old_pid and found["pid"]

    return node.wait(f"a new process of {component}", find_pid, 120)


def write_script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def find_port_holder(node, component):
    """Return the reason for which a component waits, if that is a port in use."""
    reason = str(node.component(component).get("reason"))
    return reason if "is in use by" in reason else ""
