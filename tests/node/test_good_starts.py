"""Which changes of a host the history of a component names, and when a component has none."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.policy.snapshots import snapshot, spec, view
from tests.support.waiting import scale
from yrnode.model.lifecycle import ComponentState
from yrnode.model.rendered import RenderedRevision, RevisionView
from yrnode.model.start_history import list_changes
from yrnode.node.reporting.good_starts import GoodStarts, read_start_facts


@pytest.mark.parametrize(
    ("argv", "changed"),
    [
        (["file"], True),
        (["true", "--cert-file", "{}/file"], True),
        (["true", "--cert-file={}/file"], True),
        (["true", "--config={}/own"], False),
        (["true", "--data-dir", "{}"], False),
    ],
)
def test_the_program_and_its_input_files_count(tmp_path, argv, changed):
    argv = tuple(argument.format(tmp_path) for argument in argv)
    etcd = replace(spec("etcd"), argv=argv, env={"PATH": str(tmp_path)}, files={tmp_path / "own": ""})
    before = read_start_facts(etcd)
    for name in ("file", "own"):
        (tmp_path / name).touch(0o755)
    assert list_changes(before, read_start_facts(etcd)) == [str(tmp_path / "file")] * changed


async def test_only_settings_with_which_a_process_has_started_have_served(tmp_path):
    node = SimpleNamespace(start_histories={}, groups={}, components={"etcd"}, redact=str, wake=asyncio.Event())
    starts = GoodStarts(node, tmp_path)

    async def has_served(state, instance, digest="a", argv=("true",)):
        etcd = view("etcd", state, instance=instance, spec=replace(spec("etcd"), argv=argv))
        rendered = {"1": RenderedRevision((), (), {}, {"etcd": digest})}
        revisions = RevisionView(rendered=rendered, installed={"etcd": "1"})
        node.wake.clear()
        starts.observe_starts(replace(snapshot(etcd), groups={}, revisions=revisions))
        await asyncio.wait_for(node.wake.wait(), scale(10))
        return "etcd" in node.start_histories

    assert not await has_served(ComponentState.STARTING, "i1")
    assert await has_served(ComponentState.READY, "i1")
    # A new daemon may render another command for the process that it adopts.
    assert not await has_served(ComponentState.READY, "i1", argv=("true", "--other"))
    assert not await has_served(ComponentState.FAILED, "i2", digest="b")
    assert await has_served(ComponentState.FAILED, "i3")
    await starts.close()
