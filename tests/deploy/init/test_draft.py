"""When `yrnode init` leaves out the external cache, how it lets ranks load from it, and what it reports of it."""

import json
import shlex
from dataclasses import replace
from ipaddress import IPv4Interface
from types import SimpleNamespace

import pytest

from tests.support.model_configs import GLM5
from yrnode.config.arguments import merge_node_env
from yrnode.deploy.hosts.bundles import Bundles
from yrnode.deploy.hosts.machine import Supplies
from yrnode.deploy.init.draft import draft_file
from yrnode.deploy.init.recommendation import Choices
from yrnode.deploy.init.role_lines import read_role_lines
from yrnode.deploy.init.serve_line import read_serve_line
from yrnode.deploy.on_host.inspection import Inspection, parse_for_host
from yrnode.deploy.on_host.survey import Survey, survey_host
from yrnode.programs.base.preflight.finding import Finding
from yrnode.programs.vllm.preflight.model_description import ModelDescription
from yrnode.programs.vllm.preflight.rank_setup import list_cluster_setups
from yrnode.programs.vllm.preflight.untested_connectors import warn_of_untested

GB = 1 << 30
FULL = Finding.blocker("directories", "disk full: 9 MB free")
FULLER = Finding.blocker("directories", "disk full: 8 MB free")
NO_DSCLI = Finding.blocker("programs", "dscli is missing")
NO_ETCD = Finding.blocker("programs", "etcd is missing")
NO_LIBRARY = replace(Finding.warning("library", "it does not load"), advises_against_cache=True)


@pytest.fixture(autouse=True)
def _stage_nothing(monkeypatch):
    monkeypatch.setattr("yrnode.deploy.init.draft.stage_first_datasystem", lambda *_: None)


def create_machine(number, with_cache=(), without_cache=(), *, config=None, release=""):
    model = ModelDescription(config or {})
    interfaces = [IPv4Interface(f"10.0.0.{number}/24")]

    def call(function, request):
        if function is survey_host:
            return Survey(
                interfaces, 1024 * GB, 8, 64 * GB, {}, [], {}, GB, has_experts=False, is_quantized=False, model=model
            )
        cluster = parse_for_host(request.text)
        findings = with_cache if cluster.datasystem.enabled else without_cache
        warning = warn_of_untested(cluster, list_cluster_setups(cluster, release), lambda _: model)
        facts = {"vllm-ascend": release} if release else {}
        return Inspection([*findings, *filter(None, [warning])], facts, {}, {}, [], "", None)

    connection = SimpleNamespace(address="", user="root")
    return SimpleNamespace(
        name=f"h{number}",
        target="",
        stage="/stage",
        container=None,
        programs_for_checks={},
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


def draft_replicas(words="", config=GLM5, release="0.23.0.post1"):
    """Return the cluster, and the notes about its cache."""
    machines = [create_machine(number, config=config, release=release) for number in (1, 2, 3)]
    draft = draft_file(machines, Choices("prod", "/models/m", lines=[read_serve_line(shlex.split(words))]), "")
    return parse_for_host(draft.text), [note for note in draft.notes if "KV cache" in note or "not tested" in note]


def with_store(backend):
    store = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}
    return f"--kv-transfer-config '{json.dumps(store | {'kv_connector_extra_config': {'backend': backend}})}'"


@pytest.mark.parametrize("words", ["", with_store("yuanrong")])
def test_the_cache_has_an_eighth_of_the_memory_and_its_tokens_are_reported(words):
    cluster, notes = draft_replicas(words)
    assert (cluster.datasystem.shared_memory, cluster.datasystem.huge_pages) == (128 * GB, False)
    assert notes == [
        "the external KV cache holds about 1,000,000 tokens on each node, and up to 3,000,000 in all "
        "(107.2 KB per token); for more, raise datasystem.shared_memory"
    ]


def test_a_model_of_unknown_size_gets_the_cache_without_a_figure():
    cluster, notes = draft_replicas(config={"model_type": "new"})
    assert (cluster.datasystem.enabled, notes) == (True, [])


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"words": "-pp 2"}, "pipeline parallelism"),
        ({"words": "--runner pooling"}, "pooling model"),
        ({"config": {"architectures": ["XLMRobertaForSequenceClassification"]}}, "pooling model"),
        ({"release": "0.18.0"}, "on vllm-ascend 0.18.0"),
    ],
)
def test_the_cache_is_left_out_where_it_is_not_tested(changes, cause):
    cluster, (note,) = draft_replicas(**changes)
    assert note.startswith("no external KV cache: h1, h2, h3: ")
    assert cause in note
    assert (cluster.datasystem.enabled, cluster.env) == (False, {})
    assert {group.kv_connector.ascend_store for group in cluster.groups.values()} == {None}


@pytest.mark.parametrize(
    ("changes", "subject"),
    [
        ({"words": with_store("memcache")}, "the memcache store"),
        ({"words": with_store("yuanrong") + " --runner pooling"}, "pooling model"),
        ({"release": "0.40.0"}, "on vllm-ascend 0.40.0"),
    ],
)
def test_an_untested_connector_that_stays_gives_one_warning(changes, subject):
    cluster, notes = draft_replicas(**changes)
    assert [subject in note for note in notes if note.startswith("warning: ")] == [True]
    assert cluster.datasystem.enabled == (subject != "the memcache store")


@pytest.mark.parametrize(
    ("words", "policies"),
    [
        ("", ["direct", "direct"]),
        (with_store("yuanrong"), ["direct", "direct"]),
        (with_store("mooncake"), [None, None]),
        ("DS_H2D_MEMCPY_POLICY=ffts vllm serve /m", ["ffts", None]),
        ("DS_D2H_FFTS_PARALLEL_WORKER_NUM=4 vllm serve /m", [None, None]),
    ],
)
def test_blocks_are_copied_directly_unless_the_guide_tunes_the_copies(words, policies):
    cluster, _ = draft_replicas(words)
    env = merge_node_env(cluster, cluster.groups["replica3"], "h3")
    assert [env.get(f"DS_{direction}_MEMCPY_POLICY") for direction in ("H2D", "D2H")] == policies


@pytest.mark.parametrize(
    ("changes", "is_async"),
    [
        *(({"release": release}, True) for release in ("0.23.0.post1", "0.30.0rc2", "0.34.0", "0.35.0rc1")),
        *(({"release": release}, False) for release in ("", "0.1.dev1+g1234567", "0.40.0")),
        ({"words": with_store("yuanrong")}, False),
        ({"words": "VLLM_PLUGINS=ascend vllm serve /m"}, True),
    ],
)
def test_replicas_load_asynchronously_only_where_that_is_tested(changes, is_async):
    cluster, _ = draft_replicas(**changes)
    stores = [store for setup in list_cluster_setups(cluster) for store in setup.connectors]
    assert [store.extra.get("load_async", False) for store in stores] == [is_async] * 3


def test_a_hybrid_model_gets_the_cache_with_synchronous_loads_and_no_warning():
    cluster, notes = draft_replicas(config={"layer_types": ["sliding_attention", "full_attention"]}, release="0.35.0")
    stores = [store for setup in list_cluster_setups(cluster) for store in setup.connectors]
    assert ([store.extra.get("load_async", False) for store in stores], notes) == ([False] * 3, [])


def test_hosts_with_different_releases_load_synchronously():
    machines = [create_machine(1, release="0.23.0"), create_machine(2, release="0.28.0")]
    assert "load_async" not in draft_file(machines, Choices("prod", "/models/m"), "").text


def test_prefill_does_not_load_asynchronously():
    def write_line(role, port):
        store = {"kv_connector": "AscendStoreConnector", "kv_connector_extra_config": {"backend": "yuanrong"}}
        parts = [
            part | {"kv_role": role} for part in ({"kv_connector": "MooncakeConnectorV1", "kv_port": port}, store)
        ]
        config = {
            "kv_connector": "MultiConnector",
            "kv_role": role,
            "kv_connector_extra_config": {"connectors": parts},
        }
        return ["vllm", "serve", "/m", "--kv-transfer-config", json.dumps(config)]

    lines = read_role_lines([*write_line("kv_producer", 40000), "--", *write_line("kv_consumer", 40100)])
    machines = [create_machine(number, config=GLM5, release="0.23.0.post1") for number in (1, 2)]
    draft = draft_file(machines, Choices("prod", "/m", lines=lines, prefill=["h1"]), "")
    assert ("ascend_store" in draft.text, "load_async" in draft.text) == (True, False)
    assert [note[:33] for note in draft.notes if "KV cache" in note or "not tested" in note] == [
        "the external KV cache holds about"
    ]
