"""Which blockers make `yrnode init` leave out the external cache."""

from dataclasses import replace
from ipaddress import IPv4Interface
from types import SimpleNamespace

import pytest

from yrnode.extras.deploy.bundles import Bundles
from yrnode.extras.deploy.draft import draft_file
from yrnode.extras.deploy.machine import Supplies
from yrnode.extras.deploy.on_host.inspection import Inspection, parse_for_host
from yrnode.extras.deploy.on_host.survey import Survey, survey_host
from yrnode.extras.deploy.recommendation import Choices
from yrnode.programs.base.preflight.finding import Finding

GB = 1 << 30
FULL = Finding.blocker("directories", "disk full: 9 MB free")
FULLER = Finding.blocker("directories", "disk full: 8 MB free")
NO_DSCLI = Finding.blocker("programs", "dscli is missing")
NO_ETCD = Finding.blocker("programs", "etcd is missing")
NO_LIBRARY = replace(Finding.warning("library", "it does not load"), advises_against_cache=True)


@pytest.fixture(autouse=True)
def _stage_nothing(monkeypatch):
    monkeypatch.setattr("yrnode.extras.deploy.draft.stage_datasystem", lambda *_: None)


def create_machine(number, with_cache, without_cache):
    interfaces = [IPv4Interface(f"10.0.0.{number}/24")]

    def call(function, request):
        if function is survey_host:
            return Survey(interfaces, 1024 * GB, 8, 64 * GB, {}, [], {}, GB, has_experts=False, is_quantized=False)
        findings = with_cache if parse_for_host(request.text).datasystem.enabled else without_cache
        return Inspection(findings, {}, {}, {}, [], "", None)

    connection = SimpleNamespace(address="", user="root")
    return SimpleNamespace(
        name=f"h{number}",
        target="",
        stage="/stage",
        container=None,
        checked_programs={},
        supplies=Supplies(Bundles(None, {})),
        connection=connection,
        call=call,
        read_driver=lambda: None,
        use_paths=lambda _: None,
    )


@pytest.mark.parametrize(
    ("hosts", "causes"),
    [
        pytest.param([([FULL], [FULLER])], [], id="a figure changes"),
        pytest.param([([FULL], [FULLER]), ([FULLER], [FULLER])], [], id="the figures of two hosts become equal"),
        pytest.param([([FULL, NO_DSCLI], [FULLER])], ["h1: dscli is missing"], id="two checks"),
        pytest.param([([NO_ETCD, NO_DSCLI], [NO_ETCD])], ["h1: dscli is missing"], id="one check"),
        pytest.param([([], []), ([NO_LIBRARY], [])], ["h2: it does not load"], id="a warning against the cache"),
        pytest.param([([Finding.warning("clock", "late")], [])], [], id="another warning"),
    ],
)
def test_the_cache_is_left_out_only_for_its_own_blockers(hosts, causes):
    machines = [create_machine(number, *findings) for number, findings in enumerate(hosts, 1)]
    draft = draft_file(machines, Choices("prod", "/models/m"), "")
    prefix = "no external KV cache: "
    assert [note.removeprefix(prefix) for note in draft.notes if note.startswith(prefix)] == causes
    assert parse_for_host(draft.text).datasystem.enabled == (not causes)
    assert {blocker.name for blocker in draft.blockers} == {blocker.name for _, after in hosts for blocker in after}
