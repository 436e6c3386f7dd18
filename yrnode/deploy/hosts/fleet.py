"""Work on many hosts at once, and name each one that fails."""

from __future__ import annotations

import contextlib
import resource
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Protocol, TypeVar

from yrnode.deploy.hosts.machine import StagedMachine
from yrnode.model.errors import CommandFailed, SeveralFailures
from yrnode.model.grouping import group_pairs
from yrnode.util.threads import call_in_parallel

MAX_PARALLEL = 64


class Named(Protocol):
    @property
    def name(self) -> str: ...


H = TypeVar("H", bound=Named)
T = TypeVar("T")


class HostsFailed(SeveralFailures):
    """An operation has failed on some hosts. `problems` has pairs of a node and a cause."""

    def __init__(self, problems: Iterable[tuple[str, str]]) -> None:
        self.problems = list(problems)
        super().__init__(*format_by_node(self.problems))


def format_by_node(pairs: Iterable[tuple[str, str]]) -> list[str]:
    """Format pairs of a node and a text as one line for each text, which begins with all nodes that have it."""
    nodes = group_pairs((text, node) for node, text in dict.fromkeys(pairs))
    return [f"{', '.join(names)}: {text}" for text, names in nodes.items()]


def run_on_all(hosts: Sequence[H], work: Callable[[H], T]) -> dict[str, T]:
    """Run `work` for all hosts in parallel, and return the results by node.

    Raises HostsFailed after all have ended.
    """
    calls = {host.name: partial(work, host) for host in hosts}
    futures = dict(call_in_parallel(calls, MAX_PARALLEL))
    errors = {name: futures[name].exception() for name in calls}
    if problems := [(name, str(error)) for name, error in errors.items() if isinstance(error, CommandFailed)]:
        raise HostsFailed(problems)
    return {name: futures[name].result() for name in calls}


@contextlib.contextmanager
def connect_all(machines: Sequence[StagedMachine], *, needs_all: bool = True) -> Iterator[dict[str, str]]:
    """Connect to the hosts and lock them for the duration of the block.

    Yield the error of each node that is not connected. With `needs_all`, such an error raises HostsFailed instead.
    """
    failures: dict[str, str] = {}
    with_question: set[str] = set()

    def connect(machine: StagedMachine) -> None:
        if not machine.connection.open():
            with_question.add(machine.name)

    def record(failed: HostsFailed) -> None:
        if needs_all:
            raise failed from None
        failures.update(failed.problems)

    def run_on_others(work: Callable[[StagedMachine], object]) -> None:
        try:
            run_on_all([machine for machine in machines if machine.name not in failures], work)
        except HostsFailed as e:
            record(e)

    # Each connection takes three descriptors.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    try:
        run_on_others(connect)
        # One at a time, and in the thread that gets Ctrl-C.
        for machine in (machine for machine in machines if machine.name in with_question):
            try:
                machine.connection.open_interactively()
            except CommandFailed as e:
                record(HostsFailed([(machine.name, str(e))]))
        run_on_others(lambda machine: machine.connection.take_lease(machine.stage))
        yield failures
    finally:
        run_on_all(machines, lambda machine: machine.connection.close())
