"""Which keys the ranks get, and which files are refused because a key that was meant to be set is not."""

import json

import pytest

from tests.programs.conftest import CALLER, by_name
from yrnode.config.load import load_cluster
from yrnode.model.redaction import Redactor
from yrnode.model.revision import Revision
from yrnode.node.revisions.rank_keys import load_with_keys
from yrnode.node.revisions.rendering import Renderer
from yrnode.process.lock import lock_node
from yrnode.programs import specs
from yrnode.programs.base.preflight.finding import PreflightContext, Severity
from yrnode.programs.saved_keys import save_keys
from yrnode.programs.vllm.preflight.api_keys import check_api_keys, find_key_problems

VARIABLE = "VLLM_API_KEY"
RELAY = {"node": "n0", "kind": "relay", "groups": ["a"]}


@pytest.fixture
def load(tmp_path):
    """Create the host of n0. `groups`: their further keys. `own`: the key in yrnode's own environment."""

    def create(a=(), script=None, own=None, is_secured=True, groups=(), **keys):
        if script is not None:
            (tmp_path / "key.sh").write_text(script)
            keys["env_from"] = ["./key.sh"]
        placed = {
            name: {"ranks": {"n0": 1}, "model": name, "port": 7000 + at, "devices": {"n0": [at]}, **dict(group)}
            for at, (name, group) in enumerate({"a": a, **dict(groups)}.items())
        }
        nodes = {"n0": {"address": "10.0.0.1"}}
        file = {"cluster": "c", "nodes": nodes, "state_dir": "./state", "groups": placed, **keys}
        (tmp_path / "cluster.yaml").write_text(json.dumps(file))
        cluster = load_cluster(tmp_path / "cluster.yaml").with_security(is_secured)
        return specs.create_host(cluster, "n0", CALLER | ({} if own is None else {VARIABLE: own}))

    return create


def get_key(host, group="a"):
    return by_name(host)[f"rank/{group}/0"].env.get(VARIABLE)


def describe(host):
    return "\n".join(f"{problem.target}: {problem.message}" for problem in find_key_problems(host))


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({"script": "true\nexport VLLM_API_KEY=$(cat /missing)\n"}, "key.sh:2 gives it no value"),
        ({"script": "export VLLM_API_KEY=' '\n"}, "key.sh:1 gives it no value"),
        ({"script": "VLLM_API_KEY=secret\n"}, "key.sh:1 does not export it"),
        ({"script": "if [ -f /missing ]; then export VLLM_API_KEY=secret; fi\n"}, "does not export it"),
        ({"env": {VARIABLE: "${MY_KEY}"}}, "is empty, because ${MY_KEY} has no value"),
        ({"env": {VARIABLE: "${VLLM_API_KEY}"}}, "${VLLM_API_KEY} has no value"),
        ({"a": {"env": {VARIABLE: "sk-${MY_KEY}"}}}, "is incomplete, because ${MY_KEY}"),
        ({"a": {"env": {VARIABLE: ""}}, "own": "secret"}, "the cluster file has an empty value"),
        ({"a": {"per_rank": {"0": {"env": {VARIABLE: ""}}}}}, "the cluster file has an empty value"),
        ({"own": ""}, "it is empty in yrnode's own environment"),
        ({"a": {"args": {"api-key": ""}}, "own": "secret"}, "api-key of a is empty"),
        ({"a": {"args": {"api-key": ["secret", "${MY_KEY}"]}}}, "the name of a variable"),
        ({"a": {"env": {VARIABLE: "$MY_KEY"}}}, "the name of a variable"),
        ({"groups": {"b": {"args": {"api-key": "secret"}}}}, "a: a has no API key, although b has one"),
    ],
)
def test_a_missing_key_is_refused_with_its_cause(load, settings, cause):
    host = load(**settings)
    assert cause in describe(host)
    (refusal,) = check_api_keys(PreflightContext(host, ()))
    assert refusal.blocks_start
    assert "secret" not in refusal.line
    (warning,) = check_api_keys(PreflightContext(host, (), has_served=lambda target: target == "a"))
    assert warning.severity is Severity.WARNING


@pytest.mark.parametrize(
    ("settings", "key"),
    [
        ({}, None),
        ({"own": "own"}, "own"),
        ({"own": "own", "is_secured": False}, "own"),
        ({"own": "own", "script": "export VLLM_API_KEY=script\n"}, "script"),
        ({"own": "own", "script": "export VLLM_API_KEY=script\n", "is_secured": False}, "script"),
        ({"own": "own", "env": {VARIABLE: "${VLLM_API_KEY}"}}, "own"),
        ({"own": "", "a": {"args": {"api-key": "$ecret"}}}, "$ecret"),
        ({"own": "own", "a": {"unset": [VARIABLE]}, "groups": {"b": {}}}, None),
        ({"script": "# export VLLM_API_KEY=old\nexport OLD_VLLM_API_KEY=\n"}, None),
        ({"script": "export VLLM_API_KEY=a\nunset VLLM_API_KEY\n"}, None),
        ({"script": "export K=k\n", "env": {VARIABLE: "sk-${K}"}}, "sk-k"),
        ({"a": {"args": {"config": "/on/another/host.yaml"}}, "groups": {"b": {"args": {"api-key": "b"}}}}, None),
    ],
)
def test_other_files_are_accepted(load, settings, key):
    host = load(**settings)
    assert (describe(host), get_key(host)) == ("", key)


@pytest.mark.parametrize(
    ("before", "is_refused"), [({}, False), ({"model": "other"}, True), ({"args": {"api-key": "a"}}, True)]
)
def test_a_model_that_has_served_without_a_key_blocks_no_change(load, before, is_refused):
    keyed = {"b": {"args": {"api-key": "b"}}}
    served = load(before, groups=keyed).cluster
    host = load({"args": {"seed": 1}}, groups=keyed)
    (finding,) = check_api_keys(PreflightContext(host, (), find_served=lambda _: served))
    assert finding.blocks_start is is_refused


def test_a_model_that_loses_the_script_with_its_key_was_not_open(load):
    served = load(script="export VLLM_API_KEY=a\n", groups={"b": {}}).cluster
    host = load(groups={"b": {"args": {"api-key": "b"}}})
    (finding,) = check_api_keys(PreflightContext(host, (), find_served=lambda _: served))
    assert finding.blocks_start


def test_a_relay_needs_the_keys_of_the_groups_on_other_nodes(load):
    nodes = {"n0": {"address": "10.0.0.1"}, "n1": {"address": "10.0.0.2"}}
    settings = {"a": {"ranks": {"n1": 1}, "devices": {}}, "nodes": nodes, "script": "export VLLM_API_KEY=\n"}
    assert describe(load(**settings)) == ""
    assert describe(load(**settings, router=RELAY)).startswith("router: VLLM_API_KEY of a is empty")
    assert describe(load(**settings, spares=["n0"], etcd={"nodes": ["n1"]})).startswith("a: VLLM_API_KEY of a is")


@pytest.mark.parametrize("of_daemon", [None, "of-the-daemon"])
@pytest.mark.parametrize("of_shell", [None, "of-a-client"])
def test_a_command_uses_the_key_of_the_running_daemon(load, tmp_path, of_daemon, of_shell):
    (tmp_path / "state").mkdir()
    save_keys(tmp_path / "state", [], (), of_daemon)
    with lock_node(tmp_path / "state"):
        host = load(own=of_shell)
    assert (describe(host), get_key(host)) == ("", of_daemon)


@pytest.mark.parametrize("router", [None, RELAY])
@pytest.mark.parametrize("in_file", [None, "seed: 1", "api-key: overridden"])
@pytest.mark.parametrize("keys", [["first"], ["first", "second"]])
def test_no_key_stands_on_the_command_line(load, tmp_path, router, in_file, keys):
    (tmp_path / "vllm.yaml").write_text(in_file or "")
    args = {"api-key": keys} | ({"config": str(tmp_path / "vllm.yaml")} if in_file else {})
    rank = by_name(load({"args": args, "unset": [VARIABLE]}, **({"router": router} if router else {})))["rank/a/0"]
    assert not {"--api-key", *keys} & set(rank.argv)
    assert rank.env[VARIABLE] == "first"
    assert json.loads(rank.env.get("YRNODE_API_KEY_LIST", '["first"]')) == keys
    assert "YRNODE_API_KEY_LIST" in rank.env or not in_file


def test_the_flag_stays_where_the_variable_would_leave_the_rank_open(load, tmp_path):
    (tmp_path / "vllm.yaml").write_text('api-key: ""')
    overridden = {"args": {"api-key": "key", "config": str(tmp_path / "vllm.yaml")}}
    rust = {"args": {"api-key": "key"}, "env": {"VLLM_USE_RUST_FRONTEND": "1"}}
    for group in (overridden, rust):
        assert "--api-key" in by_name(load(group))["rank/a/0"].argv


@pytest.mark.parametrize("script", ["export VLLM_API_KEY=$(cat /missing)\n", "VLLM_API_KEY=secret\n", "true\n"])
def test_a_generated_key_does_not_hide_an_empty_one(load, script):
    host = specs.create_host(load(script=script).cluster.with_generated_key("generated"), "n0", CALLER)
    assert get_key(host) == "generated"
    assert ("is empty, because env_from" in describe(host)) == (VARIABLE in script)


@pytest.mark.parametrize(
    ("group", "keys"),
    [
        ({"env": {VARIABLE: "secret"}}, {"a": ("secret",)}),
        ({"env": {VARIABLE: "$MY_KEY"}}, {}),
        ({"args": {"api-key": ["secret", "${MY_KEY}"]}}, {}),
        ({"env": {VARIABLE: "sk-${MY_KEY}"}}, {}),
    ],
)
def test_the_relay_gets_no_key_from_a_revision_with_one_that_clients_could_guess(load, tmp_path, group, keys):
    """The relay accepts the keys of the current revision before any rollout, even if the nodes reject it."""
    load(group, router=RELAY)
    file = tmp_path / "cluster.yaml"
    renderer = Renderer(str(file), "n0", tmp_path / "state", CALLER)
    loaded = load_with_keys(renderer, Revision(2, file.read_text(), "root", 0.0), load_cluster(file))
    assert renderer.render_revision(loaded, loaded).api_keys == keys


def test_the_advice_for_the_name_of_a_variable_survives_redaction(load):
    (problem,) = find_key_problems(load({"env": {VARIABLE: "$MY_KEY"}}))
    assert "${NAME}" in Redactor()(problem.advice)
