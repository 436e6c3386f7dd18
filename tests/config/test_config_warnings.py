"""Every text and list of words gets the same warnings, and so do flags that contradict the layout."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.config.stored_text import parse_stored
from tests.config.test_config_every_key import KEYS, document
from tests.support.pages import ROOT
from yrnode.config.doubtful_values import find_doubtful_values
from yrnode.config.load import parse_cluster_file, read_cluster_file
from yrnode.config.yaml import format_key_path, parse_yaml
from yrnode.model.errors import UsageError
from yrnode.model.revision import FIRST_READING, SECOND_READING, THIRD_READING

HEAD = "cluster: c\nnodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}}\n"
GROUPS = "groups: {g: {model: /m, ranks: {n0: 1, n1: 1}}}\n"
SERVICE = GROUPS + "services: {s: {nodes: [n0], argv: %s}}"
COMMANDS = (
    SERVICE,
    GROUPS + "router: {node: n0, kind: command, argv: %s}",
    GROUPS + "bin: {vllm: %s}",
)


def read(text, stored_reading=None):
    if stored_reading:
        return parse_stored(HEAD + text, stored_reading)
    return parse_cluster_file((HEAD + text).encode(), "c.yaml", Path("/"))


def list_forms(schema):
    """List the ways in which a key can contain the free text TEXT."""
    for part in schema.get("anyOf", [schema]):
        types = part.get("type", ())
        if "string" in types and "enum" not in part:
            yield "TEXT"
        if "array" in types and part.get("items", {}).get("type") != "integer":
            yield from (["TEXT"], ["a", "TEXT"])
        if (
            "object" in types
            and not part.keys() & {"properties", "patternProperties"}
            and part.get("additionalProperties", True) is True
        ):
            yield {"a": [{"b": "TEXT"}]}


@pytest.mark.parametrize("key", [k for k in KEYS if any(list_forms(k.schema))], ids=lambda k: format_key_path(k.path))
def test_every_text_of_the_schema_is_examined(key):
    is_expanded = key.path[-2:-1] == ("env",) or key.path[::2] == ("services", "argv")
    samples = {"$HUSH": True, "$(hush)": True, '"${HUSH}"': not is_expanded, "hush --hush": True, "hush": False}
    for form in list_forms(key.schema):
        for written, is_doubtful in samples.items():
            text = json.dumps(document(key.path, form)).replace('"TEXT"', written)
            problems = list(find_doubtful_values(parse_yaml(text.encode(), "c.yaml")))
            assert {path[: len(key.path)] for path, _ in problems} == ({key.path} if is_doubtful else set()), text
            assert "hush" not in str(problems).lower()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("written", "cause"),
    [
        *((f"[prog, {words}]", "a comma ends a word") for words in ("--hush=0,1,2", "--devices, hush,1")),
        ("[prog,--hush=0,1]", "a comma ends a word"),
        *((text, "name of one program") for text in ("hush --port 1", '"/bin/hush x"', "[hush x]", '["/hush -x"]')),
        *((f"[prog, {words}]", "one word") for words in ("--port hush", '"--port hush"', "-m hush", "a hush")),
        ("[prog, hush --block]", "part of a command line"),
        *((f"[prog, x, {word}]", "no shell reads it") for word in ('">"', "2>&1", '"&"', '"|"', '">/hush"')),
        ("[bash, -ec, hush, --port, 1]", "does not pass the words"),
        *((f"[prog, {word}]", "removes its quotes") for word in ('--name="a hush"', "--name='hush'")),
        ("[prog, --dir, ~/hush]", "replaces its ~"),
        ("[prog, -c, $HUSH]", "its $ is passed as it is"),
    ],
)
def test_a_doubtful_command_gets_one_warning(command, written, cause):
    (warning,) = read(command % written).warnings
    assert cause in warning
    assert "hush" not in warning.lower()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    "written",
    [
        '[prog, "--devices=0,1,2", --name, "a b", --extra, "--a b", --mark, "|", -1, pa$word]',
        "[prog,serve,--port,6379,--verbose]",
        '["/opt/my tools/prog"]',
        '[env, A=1, /bin/bash, -ec, "exec prog --port $PORT ${B:-1} > $(mktemp)"]',
        "[sh, -c, exec prog --port 1]",
        """[sh, -c, 'exec prog "$@"', sh, --port, 1]""",
        """[bash, run.sh, -c, file, --port, 1, '--a="b"']""",
        "[su, -c, prog, -s, /bin/sh, user]",
    ],
)
def test_a_clear_command_gets_none(command, written):
    assert read(command % written).warnings == ()


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (SERVICE % '["${HOME}/bin/prog"]', "argv[0]: it counts as relative to this file"),
        (
            GROUPS + 'notify: {receivers: {a: {kind: json, url_file: /u, secret: "${A}"}}}',
            "set its path in secret_file",
        ),
        (GROUPS + 'notify: {receivers: {a: {kind: json, url: "http://h/${A}"}}}', "set its path in url_file"),
        (GROUPS + 'notify: {receivers: {a: {kind: json, url_file: /u, secret: "a\\n"}}}', "line break"),
        (GROUPS.replace("/m", "/m, args: {seed: [1, --ids=0,1], cudagraph-capture-sizes: [1,2]}"), "seed: a comma"),
    ],
)
def test_the_advice_fits_the_key(text, cause):
    (warning,) = read(text).warnings
    assert cause in warning


def list_word_lists(reading):
    words = "[prog, True, FALSE, true, yes, 1.10, 010, 0x1F, 1e3]"
    groups = GROUPS.replace("/m", f"/m, args: {{served-model-name: {words}}}")
    rest = "".join(command.removeprefix(GROUPS) % words + "\n" for command in COMMANDS)
    found = read(groups + rest, reading)
    cluster = found.cluster
    lists = cluster.services["s"].argv, cluster.router.argv, cluster.bin.vllm, *cluster.groups["g"].args.values()
    return found, {" ".join(words) for words in lists}


def test_words_stay_as_they_are_written():
    found, lists = list_word_lists(None)
    assert (found.reading, lists) == (THIRD_READING, {"prog True FALSE true yes 1.10 010 0x1F 1e3"})
    assert found.warnings == ()


def test_an_earlier_reading_has_lower_case():
    found, lists = list_word_lists(SECOND_READING)
    assert (found.reading, lists) == (FIRST_READING, {"prog true false true yes 1.10 010 0x1F 1e3"})


def read_group(keys):
    return read(f"groups: {{g: {{model: /m, ranks: {{n0: 1, n1: 1}}, {keys}}}}}")


@pytest.mark.parametrize("table", ["args: {%s}", "nodes: {n1: {args: {%s}}}", "per_rank: {1: {args: {%s}}}"])
@pytest.mark.parametrize(
    ("flag", "cause"),
    [
        *((flag, "set nodes_per_rank") for flag in ("nnodes: 2", "--node_rank: 1", "nnode: 2")),
        *((flag, "set tensor_parallel") for flag in ("tensor_parallel: 2", "tp: 2", "seed: [1, -tp, 2]")),
        *((flag, "set ranks") for flag in ("dp: 4", "data-parallel-size-l: 2")),
        *((f"data-parallel-{kind}-lb: true", "set mode") for kind in ("hybrid", "multi-port-external")),
        ('device-ids: "2,3"', "set devices"),
        ("data-parallel-backend: ray", "ray starts the other ranks"),
        *((flag, "set pipeline-parallel-size in") for flag in ("pp: 2", "pipeline-parallel: 2")),
        ("pipeline-parallel-size: [2]", "use an integer"),
        *((flag, "") for flag in ("nnodes: 1", "tensor-parallel-size: 1", "data-parallel-size: 2", "nnodes: false")),
        *((flag, "") for flag in ("pipeline-parallel-size: 1", "decode-context-parallel-size: 2")),
    ],
)
def test_a_flag_that_contradicts_the_layout(table, flag, cause):
    assert [cause in warning for warning in read_group(table % flag).warnings] == [True] * bool(cause)


@pytest.mark.parametrize("table", ["nodes: {n1", "per_rank: {1"])
@pytest.mark.parametrize("flag", ["pipeline-parallel-size", "prefill-context-parallel-size"])
@pytest.mark.parametrize(("own", "needed"), [("4", 8), ("false", 2), ("2", None)])
def test_all_ranks_get_the_same_number_of_npus(table, flag, own, needed):
    found = read_group(f"tensor_parallel: 2, args: {{{flag}: 2}}, {table}: {{args: {{{flag}: {own}}}}}}}")
    expected = f"{flag}: with it, a rank uses {needed} NPUs, and it gets 4"
    assert [expected in warning for warning in found.warnings] == [True] * bool(needed)


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        ("args: {port: 1}", "port of the group"),
        ("per_rank: {1: {args: {port: 1}}}", "per_rank.1.port"),
        ("nodes: {n1: {args: {port: 1}}}", "per_rank.RANK.port"),
        ("per_rank: {1: {args: {model: a}}}", "model of the group, which applies to all its ranks"),
    ],
)
def test_a_flag_with_its_own_key_names_the_nearest_one(keys, advice):
    with pytest.raises(UsageError, match=f"set {advice}$"):
        read_group(keys)


def test_the_advice_for_hccl_names_its_variable():
    def read_groups(count, env_of):
        group = {"model": "/m", "ranks": {"n0": 1}, "tensor_parallel": 2}
        own = [{"port": 2000 + at, "devices": {"n0": [2 * at, 2 * at + 1]}} for at in range(count)]
        groups = {f"g{at}": {**group, **keys, "env": env_of.get(at, {})} for at, keys in enumerate(own)}
        return read(f"groups: {json.dumps(groups)}")

    with pytest.raises(UsageError, match=r"g141: it reaches .* lower port as HCCL_IF_BASE_PORT in its env$"):
        read_groups(142, {})
    assert read_groups(142, {141: {"HCCL_IF_BASE_PORT": 50000}}).warnings == ()
    for port, warnings in {65505: 0, 65520: 0, 65535: 1, 70000: 1}.items():
        assert len(read_groups(2, {0: {"HCCL_IF_BASE_PORT": port}}).warnings) == warnings
    with pytest.raises(UsageError, match=r"g1: port 61032 .* a different port as HCCL_IF_BASE_PORT in its env$"):
        read_groups(2, {0: {"HCCL_IF_BASE_PORT": 61020}})


@pytest.mark.parametrize("file", sorted(ROOT.glob("config/*.yaml")), ids=lambda file: file.name)
def test_the_examples_have_no_warnings(file):
    assert read_cluster_file(file).warnings == ()


GROUP = "groups: {g: {model: /m, ranks: {n0: 1, n1: 1}, %s}}"
SECRET = GROUPS + "notify: {receivers: {a: {kind: json, url: 'http://a/b', secret: '%s'}}}"
PAIR = """groups:
  p: {model: /m, ranks: {n0: 1}, role: producer, peer: d, kv_connector: {mooncake: {connector: MooncakeConnectorV2}}}
  d: {model: /m, ranks: {n1: 1}, role: consumer, peer: p, kv_connector: {mooncake: {%s}}}
"""


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (GROUPS + "env: {ASCEND_RT_VISIBLE_DEVICES: 0}", "set the group's devices"),
        (GROUP % "per_rank: {1: {env: {ASCEND_RT_VISIBLE_DEVICES: 0}}}", "set the group's devices"),
        (GROUP % "per_rank: {1: {args: {served-model-name: b}}}", "the group's name"),
        (GROUP % "args: {served-model-name: a}, nodes: {n1: {args: {served-model-name: b}}}", "the group's name"),
        (GROUP % "args: {served-model-name: a}, nodes: {n1: {args: {served-model-name: [a, b]}}}", ""),
        (GROUP % "nodes: {n0: {args: {served-model-name: b}}, n1: {args: {served-model-name: b}}}", ""),
        (GROUP % "args: {additional-config: '{a:true}'}", "is not valid JSON"),
        (GROUP % """args: {additional-config: '{"a":true}', chat-template: '{% if a %}'}""", ""),
        (PAIR % "", "its connector differs"),
        (PAIR % "connector: MooncakePullConnector", ""),
        (SECRET % "/etc/yrnode/key", "set secret_file"),
        (SECRET % "{{ vault_key }}", "fill in the template"),
        (SECRET % "/a9+Zb/c==", ""),
    ],
)
def test_a_setting_that_cannot_work_as_meant_gets_one_warning(text, cause):
    assert [cause in warning for warning in read(text).warnings] == ([True] if cause else [])
