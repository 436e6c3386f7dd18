"""Which container a host should have, and how it gets there from each state."""

import argparse
import itertools
from dataclasses import replace

import pytest

from yrnode.cli.host_options import add_host_options, read_supplies
from yrnode.config.deploy import Deploy, normalize_options
from yrnode.deploy.containers import container_state as states
from yrnode.deploy.containers.container import Container
from yrnode.deploy.containers.container_state import (
    ContainerRequest,
    ContainerSpec,
    FoundContainer,
    Goal,
    HostContainers,
    Move,
)
from yrnode.deploy.containers.image_environment import format_variables
from yrnode.deploy.containers.run_options import list_run_options
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.plan.container_notes import describe_container_change
from yrnode.model.errors import UsageError
from yrnode.programs.base.spec.environment import filter_environment

OLDEST, OLD, NEW = (FoundContainer(ContainerSpec(f"i:{n}", f"id{n}", number=n)) for n in range(3))


def running(found, **changes):
    return replace(found, is_running=True, **changes)


@pytest.mark.parametrize(
    ("found", "wanted", "moves"),
    [
        ((), NEW, "CREATE START"),
        ((running(NEW),), NEW, ""),
        ((NEW,), NEW, "START"),
        ((replace(NEW, lost_mounts=("/m",)),), NEW, "SET_ASIDE STOP_REPLACED CREATE START"),
        ((running(OLD), None, OLDEST), NEW, "SET_ASIDE STOP_REPLACED CREATE START"),
        ((None, running(OLD)), NEW, "STOP_REPLACED CREATE START"),
        ((running(NEW), OLD), NEW, ""),
        ((running(NEW), running(OLD)), NEW, "STOP_REPLACED START"),
        ((running(NEW, restarts=3), OLD), NEW, "STOP_REPLACED START"),
        ((running(NEW), OLD), OLD, "STOP_REPLACED DISCARD USE_REPLACED START"),
        ((running(NEW), OLD), OLDEST, "STOP_REPLACED DISCARD CREATE START"),
        ((running(NEW), None, OLD), OLD, "SET_ASIDE STOP_REPLACED USE_PREVIOUS START"),
        ((running(OLD), NEW), NEW, "STOP_REPLACED KEEP_AS_PREVIOUS USE_REPLACED START"),
    ],
)
def test_moves(found, wanted, moves):
    assert [move.name for move in states.list_moves(HostContainers(*found), Goal(wanted.spec))] == moves.split()


def test_a_missing_path_does_not_cost_the_kept_container():
    found = HostContainers(running(NEW), None, replace(OLD, lost_mounts=("/m",)))
    assert [states.list_revival_obstacles(found, Goal(each.spec)) for each in (OLD, NEW, OLDEST)] == [("/m",), (), ()]


def simulate(host, goal, count=None):
    current, replaced, previous = host.current, host.replaced, host.previous
    for move in states.list_moves(host, goal)[:count]:
        if move in (Move.USE_REPLACED, Move.USE_PREVIOUS, Move.CREATE):
            assert current is None
        match move:
            case Move.SET_ASIDE:
                assert replaced is None
                current, replaced = None, current
            case Move.STOP_REPLACED:
                replaced = replace(replaced, is_running=False)
            case Move.DISCARD:
                current = None
            case Move.KEEP_AS_PREVIOUS:
                current, previous = None, replace(current, is_running=False)
            case Move.USE_REPLACED:
                current, replaced = replaced, None
            case Move.USE_PREVIOUS:
                current, previous = previous, None
            case Move.CREATE:
                current = FoundContainer(replace(goal.spec, number=host.next_number))
            case Move.START:
                assert not (replaced and replaced.is_running)
                current = running(current)
    return HostContainers(current, replaced, previous)


def test_two_interrupted_runs_with_any_files_lose_no_container():
    goals = [Goal(found.spec) for found in (OLDEST, OLD, NEW)]
    for first, second, last, *counts in itertools.product(goals, goals, goals, range(5), range(5)):
        host = simulate(HostContainers(running(OLD), None, OLDEST), first, counts[0])
        host = simulate(simulate(host, second, counts[1]), last)
        assert host.active.spec.image == last.spec.image
        assert {OLD.spec, OLDEST.spec} <= {each.spec for each in (host.current, host.replaced, host.previous) if each}


@pytest.mark.parametrize(
    ("changes", "needed", "text"),
    [
        ({}, ("/m/a", "/data/b"), ""),
        ({"files": ("/unused",)}, (), ""),
        ({}, ("/m/ab",), "mounts /m/ab"),
        ({"directories": ("/m/a/compiled",)}, ("/m/a/compiled",), "mounts /m/a/compiled"),
        ({"image": "i:2"}, (), "image i:1 -> i:2"),
        ({"image_id": "id2"}, (), "i:1 now names another image, id2"),
        ({"options": ("--env=HF_TOKEN=abcdefgh",)}, (), "gets --env=HF_TOKEN=***, loses --volume=/d:/data"),
    ],
)
def test_what_needs_a_new_container(changes, needed, text):
    old = replace(OLD.spec, options=("--volume=/d:/data",), files=("/m/a",))
    container = Container(None, HostContainers(FoundContainer(old, True)), Goal(replace(old, **changes), needed))
    assert container.is_outdated == bool(text)
    assert not text or describe_container_change(container) == f"replace the container ({text})"


@pytest.mark.parametrize(
    ("asked", "written", "flags"),
    [
        ({}, "", "--volume=/t:/t"),
        ({"options": ()}, "", ""),
        ({"flag_options": ("--a",)}, "", "--a"),
        ({"options": ("--a",), "flag_options": ("--a", "--b")}, "--a", "--b"),
        ({"mounts": ("/t/",)}, "--volume=/t:/t:ro", ""),
        ({"mounts": ("/a:rw", "/b:/c")}, "--volume=/a:/a:rw --volume=/b:/c:ro", "--volume=/t:/t"),
    ],
)
def test_only_the_options_of_flags_are_inherited(asked, written, flags):
    found = FoundContainer(
        replace(OLD.spec, options=("--of-file", "--volume=/t:/t"), flag_options=("--volume=/t:/t",))
    )
    assert tuple(map(" ".join, states.choose_options(ContainerRequest(**asked), found))) == (written, flags)


def test_options_of_the_operator_replace_the_defaults():
    given = normalize_options(["--ipc host", "-v", "/other:/m", "-v/other:/m", "-v=/other:/m", "--network=host"])
    options = list_run_options(replace(OLD.spec, options=given, files=("/m",)), ())
    assert [o for o in options if o.startswith(("--shm", "--vol", "--net"))] == ["--volume=/other:/m", "--net=host"]


def test_engines_get_the_variables_of_the_image_and_its_entry_point():
    plain = {"SOC_VERSION": "a2", "HOSTNAME": "x", "https_proxy": "p", "ETCD_NAME": "e"}
    options = format_variables(plain, {**plain, "OF_ENTRY": "a b=c", "BASH_FUNC_f%%": "()"})
    env = plain | dict(option.removeprefix("--env=").split("=", 1) for option in options)
    assert filter_environment(env, engine=True) == {"SOC_VERSION": "a2", "OF_ENTRY": "a b=c"}
    assert filter_environment(env) == {}


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("image: '-x'", "not an image name"),
        ("container_options: [privileged]", "not a docker run option"),
        ("container_options: ['--restart no']", "sets --restart itself"),
        ("container_options: ['--privileged --ipc=host']", "several options"),
        ("container_options: [-itd]", "sets -itd itself"),
        ("mounts: [templates]", "not a mount"),
        ("programs: {vllm: /x}", "cannot be copied"),
    ],
)
def test_wrong_keys(keys, problem):
    text = "cluster: c\nnodes: {a: {address: 127.0.0.1}}\ngroups: {g: {model: m, ranks: {a: 1}}}\n"
    with pytest.raises(UsageError, match=problem):
        parse_for_host(f"{text}deploy: {{{keys}}}\n")


def test_flags_beside_keys():
    parser = argparse.ArgumentParser()
    add_host_options(parser)
    supplies = read_supplies(parser.parse_args(["--container-option=--a"]), Deploy(image="i:1"))
    assert supplies.container == ContainerRequest("i:1", None, (), ("--a",))
    with pytest.raises(UsageError, match="change it there"):
        read_supplies(parser.parse_args(["--image=i:2"]), Deploy(image="i:1"))
