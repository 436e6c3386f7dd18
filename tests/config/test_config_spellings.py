"""An ordinary spelling gives the result of the clean one. A doubtful one gets a message with its line and cause."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from tests.config.stored_text import parse_stored
from yrnode.config.load import ClusterFile, parse_cluster_file
from yrnode.config.vllm_switches import ON_BY_DEFAULT
from yrnode.model.errors import UsageError
from yrnode.model.revision import FIRST_READING, SECOND_READING
from yrnode.programs.base.spec.host import Host
from yrnode.programs.specs import build_specs

FILE = """\
# 两台机器的集群
cluster: glm5
nodes:
  npu-1: {address: 10.0.0.1}
  npu-2: {address: 10.0.0.2}
datasystem:
  shared_memory: 500GB
  node_timeout: 30s
groups:
  serve:
    ranks: {npu-1: 1, npu-2: 1}
    port: 1025
    model: /models/glm
    args:
      served-model-name: glm-5
      seed: 1
    env:
      A: 1
    standby: true
    start_timeout: 90m
    kv_connector: {ascend_store: {}}
"""
NAME, FLAG, VARIABLE, LAST = "served-model-name: glm-5", "seed: 1", "A: 1", "ascend_store: {}}\n"
ENV = {"PATH": "/nonexistent", "LD_LIBRARY_PATH": "/before"}


def read(old: str, new: str, stored_reading: str | None = None) -> ClusterFile:
    assert old in FILE
    if stored_reading:
        return parse_stored(FILE.replace(old, new), stored_reading, base=Path("/etc"))
    return parse_cluster_file(FILE.replace(old, new).encode(), "c.yaml", Path("/etc"))


def render(found: ClusterFile) -> dict[str, object]:
    hosts = (Host(found.cluster, node, ENV, ENV, "eth0") for node in found.cluster.nodes)
    return {f"{s.name} {host.node}": (s.argv, s.env, s.start_timeout_s) for host in hosts for s in build_specs(host)}


@cache
def render_clean(old: str, clean: str) -> dict[str, object]:
    found = read(old, clean)
    assert found.warnings == ()
    return render(found)


def list_own_flags(found: ClusterFile) -> list[str]:
    """For each node, the words after the model's name."""
    commands = (argv for name, (argv, _, _) in render(found).items() if name.startswith("rank/"))
    return [" ".join(argv[argv.index("glm-5") + 1 :]) for argv in commands]


def find_line(old: str) -> int:
    return FILE[: FILE.index(old)].count("\n") + 1


SPELLINGS = [
    *(("500GB", size, "500GB") for size in ("500G", "500gb", "500 GB", "500g", "500Gi", "500 gib", "512000m")),
    *(("90m", time, "90m") for time in ("90min", "90 m", "1h30m", "1.5 hours", "5400S", "1h 30min")),
    *(("port: 1025", port, "port: 1025") for port in ("port:\t1025", "port: 1025\t", "port: 1025\t# 端口")),
    *(("port: 1025", port, "port: 1025") for port in ("port:\xa01025", "port:\u30001025", 'port: "1025"')),
    ("    port: 1025", "\xa0\xa0\xa0\xa0port: 1025\xa0# x", "    port: 1025"),
    ("    port: 1025", "\t\n\t# a comment\n    port\t: 1025", "    port: 1025"),
    (VARIABLE, "A:\t'x\ty'\t# z", 'A: "x\\ty"'),
    (VARIABLE, "A:\t|\t# z\n        x\n        \ty\tz", 'A: "x\\n\\ty\\tz\\n"'),
    (NAME, "served-model-name:\n        -\tglm-5", NAME),
    *(("standby: true", f"standby: {word}", "standby: true") for word in ("yes", "On", '"true"')),
    ("datasystem:", "datasystem:\n  huge_pages: off", "datasystem:"),
    (FLAG, "--max_model_len: 4096", "max-model-len: 4096"),
    (FLAG, "--enable-prefix-caching: no", "no-enable-prefix-caching: true"),
    ("datasystem:", "datasystem:\n  args: {--v: 1}", "datasystem:\n  args: {v: 1}"),
    (LAST, f"{LAST}etcd: {{args: {{--log-level: warn}}}}", f"{LAST}etcd: {{args: {{log-level: warn}}}}"),
    ("/models/glm", '"/models/GLM（新）"', '"/models/GLM\\uff08新\\uff09"'),
    ("/models/glm", "/models/GLM（新）", '"/models/GLM\\uff08新\\uff09"'),
]
REJECTED_BY_VLLM_IN_THE_FIRST_READING = [
    *(
        (FLAG, f"enable_prefix_caching: {word}", "no-enable-prefix-caching: true")
        for word in ("no", "OFF", '"false"', "0")
    ),
    *((FLAG, f"trust-remote-code: {word}", "trust-remote-code: false") for word in ("no", "off", "'false'")),
    *((FLAG, f"enforce-eager: {word}", "enforce-eager: true") for word in ("yes", "on", '"True"', "1")),
    (FLAG, "additional-config.refresh: true", 'additional-config.refresh: "true"'),
]
RUN_OTHERWISE_IN_THE_FIRST_READING = [
    *((FLAG, f"{flag}: false", f"no-{flag}: true") for flag in sorted(ON_BY_DEFAULT)),
    (FLAG, "enable_prefix_caching: False", "no-enable-prefix-caching: true"),
    (FLAG, "compilation-config.use_inductor: false", 'compilation-config.use_inductor: "false"'),
    *((VARIABLE, f"A: {word}", f'A: "{word}"') for word in ("True", "FALSE")),
    (VARIABLE, "LD_LIBRARY_PATH: /opt/lib:$LD_LIBRARY_PATH", "LD_LIBRARY_PATH: /opt/lib:/before"),
    (VARIABLE, "PYTHONPATH: '$PYTHONPATH:/x'", "PYTHONPATH: /x"),
    (LAST, f"{LAST}env: {{B: True}}", f"{LAST}env: {{B: 'True'}}"),
    ("10.0.0.2}", "10.0.0.2, env: {B: True}}", "10.0.0.2, env: {B: 'True'}}"),
]
MISREAD_IN_THE_FIRST_READING = REJECTED_BY_VLLM_IN_THE_FIRST_READING + RUN_OTHERWISE_IN_THE_FIRST_READING


@pytest.mark.parametrize(("old", "written", "clean"), SPELLINGS + MISREAD_IN_THE_FIRST_READING)
def test_an_ordinary_spelling_gives_the_clean_result(old: str, written: str, clean: str) -> None:
    found = read(old, written)
    assert (render(found), found.warnings) == (render_clean(old, clean), ())


@pytest.mark.parametrize(("old", "written", "clean"), MISREAD_IN_THE_FIRST_READING)
def test_the_first_reading_differs(old: str, written: str, clean: str) -> None:
    first = read(old, written, FIRST_READING)
    second = read(old, written)
    assert (first.reading, second.reading) == (FIRST_READING, SECOND_READING)
    assert render(first) != render(second)
    assert read(old, clean).reading == FIRST_READING


@pytest.mark.parametrize("encoding", ["gbk", "gb18030", "utf-16", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_the_way_of_saving_changes_nothing(encoding: str, line_end: str) -> None:
    found = parse_cluster_file(FILE.replace("\n", line_end).encode(encoding), "c.yaml", Path("/etc"))
    assert found.cluster == read(FLAG, FLAG).cluster
    assert "两台机器" in found.text


def test_the_flags_of_an_unknown_router_keep_their_values() -> None:
    router = 'router: {node: npu-1, kind: command, argv: [lb], args: {use-x: 0, enable-y: "true"}}\n'
    assert read(LAST, LAST + router).cluster.router.args == {"use-x": "0", "enable-y": "true"}


def test_names_may_have_capital_letters() -> None:
    found = parse_cluster_file(FILE.replace("npu", "NPU").replace("serve:", "Serve:").encode(), "c.yaml", Path("/"))
    assert "rank/Serve/1 NPU-2" in render(found)


def test_the_datasystem_can_be_switched_off_with_no() -> None:
    text = "cluster: c\nnodes: {a: {address: 10.0.0.1}}\ngroups: {g: {ranks: {a: 1}, model: m}}\ndatasystem: no"
    assert not parse_cluster_file(text.encode(), "c.yaml", Path("/")).cluster.datasystem.enabled


@pytest.mark.parametrize(("reading", "model"), [(FIRST_READING, "/models/glm"), (SECOND_READING, "/models/glm/")])
def test_the_last_slash_of_a_model(reading: str, model: str) -> None:
    found = read("/models/glm", "/models/glm/", reading)
    assert (found.cluster.groups["serve"].model, found.reading) == (model, reading)


CACHING = "enable-prefix-caching"


@pytest.mark.parametrize(
    ("of_group", "of_node", "first", "second"),
    [
        (f"{CACHING}: true", f"{CACHING}: false", f"--{CACHING}", f"--no-{CACHING}"),
        (f"{CACHING}: false", "enable_prefix_caching: true", f"--no-{CACHING}", f"--{CACHING}"),
        ("seed: false", f"{CACHING}: false", "", f"--no-{CACHING}"),
        (f"no-{CACHING}: true", f"no-{CACHING}: false", f"--no-{CACHING}", ""),
        (f"{CACHING}: false", f"no-{CACHING}: false", f"--no-{CACHING}", ""),
        (f"no-{CACHING}: false", "seed: false", "", ""),
        (f"{CACHING}: true", f"{CACHING}: false, no-{CACHING}: true", f"--{CACHING}", f"--no-{CACHING}"),
        ("enforce-eager: true", "enforce-eager: false", "--enforce-eager", ""),
        ("seed: 1", "seed: false", "--seed 1", ""),
        ("a.b: 1", "a.b: false", "--a.b 1", ""),
        ("a.b: true", "a.b: false", "--a.b true", "--a.b false"),
    ],
)
@pytest.mark.parametrize("table", ["nodes: {npu-2", "per_rank: {1"])
def test_a_node_overrides_its_group(table: str, of_group: str, of_node: str, first: str, second: str) -> None:
    found = read(FLAG, f"{of_group}\n    {table}: {{args: {{{of_node}}}}}}}")
    assert list_own_flags(found) == [first, second]


def test_the_manual_lists_the_flags_that_false_switches_off() -> None:
    page = (Path(__file__).parents[2] / "docs" / "reference/cluster-file.md").read_text("utf-8")
    assert [flag for flag in ON_BY_DEFAULT if f"`{flag}`" not in page] == []


def test_yes_and_no_in_json_are_booleans_unless_they_are_quoted() -> None:
    found = read(FLAG, "additional-config: {a: yes, b: {c: [Off]}, d: 'no', e: !!str no}")
    assert list_own_flags(found)[0] == '--additional-config {"a":true,"b":{"c":[false]},"d":"no","e":"no"}'
    assert [warning.split(": ")[2].partition(";")[0] for warning in found.warnings] == [
        "yes is read as true",
        "Off is read as false",
    ]
    extra = read(LAST, "ascend_store: {extra: {load_async: no}}}").cluster.groups["serve"].kv_connector.ascend_store
    assert extra.extra == {"load_async": False}


@pytest.mark.parametrize(
    ("old", "written", "cause"),
    [
        (FLAG, "speculative-config: {num_speculative_tokens:3, method:hush}", "write a space after the colon"),
        (FLAG, "speculative-config: {method=hush}", "a colon and a space instead of ="),
        (FLAG, "compilation-config: {sizes: 1,2,4}", "a value with commas in [ ]"),
        (FLAG, "speculative-config:\n        method:hush", "write a space after the colon"),
        (FLAG, "additional-config: {a: None}", "use null"),
        (FLAG, "additional-config: {名称：hush}", "FULLWIDTH COLON"),
        (NAME, "served-model-name: [智谱，hush]", "FULLWIDTH COMMA"),
        (NAME, "served-model-name: 智谱、hush", "IDEOGRAPHIC COMMA"),
        (NAME, "served-model-name: [智谱, “hush”]", "QUOTATION MARK"),
        *((NAME, f"served-model-name: {names}", "use a list") for names in ("a hush", "'a b'", "a,b", "[a b]")),
        (FLAG, "api-key: hush hush2", "use a list"),
        (FLAG, "cudagraph-capture-sizes: 1 2 4", "use a list"),
        (FLAG, "dtype: bfloat16 --enforce-eager", "part of a command line"),
        (FLAG, "max-model-len: 4096 \\", "part of a command line"),
        (FLAG, "own-flag: no", "passed as text"),
        (FLAG, "api-key: $HUSH", "only env replaces"),
        ("/models/glm", "/models/${HUSH}", "only env replaces"),
        *((VARIABLE, f"A: {value}", "use ${NAME}") for value in ("$HOME/hush", "$(hush)", "${B:-hush}", "$AB")),
        (LAST, f'{LAST}state_dir: "/srv/x\\nhush"', "line break"),
        ("/models/glm", ">\n      /models/hush", "line break"),
    ],
)
def test_a_doubtful_value_stays_and_gets_a_warning(old: str, written: str, cause: str) -> None:
    found = read(old, written)
    (warning,) = found.warnings
    line = find_line(old) + (0 if written.startswith(">") else written.count("\n"))
    assert warning.startswith(f"c.yaml:{line}: ")
    assert cause in warning
    assert render(found) == render(read(old, written, FIRST_READING))
    assert "hush" not in warning.lower() or "：" in written


@pytest.mark.parametrize(
    ("old", "written"),
    [
        *((VARIABLE, f"A: {value}") for value in ("pa$word", "$ORIGIN/lib", "${B}/x", "true", "yes", "off", "5$")),
        (NAME, 'served-model-name: ["glm 5", "智谱，新", 智谱（新）]'),
        (FLAG, "chat-template: 'a --b, c'"),
        (FLAG, "additional-config: {a: , b: null, c: True, \"d\":1, e: 'None', url: http://x:1}"),
        (FLAG, "tokenizer:\n        https://example.org/x"),
        (FLAG, "own-flag: 'no'"),
        (FLAG, "enforce-eager: false"),
    ],
)
def test_a_clear_value_gets_no_warning(old: str, written: str) -> None:
    found = read(old, written)
    assert (found.warnings, found.reading) == ((), FIRST_READING)


@pytest.mark.parametrize(
    ("old", "written", "cause"),
    [
        (NAME, "served-model-name:glm-5", "write a space after the colon"),
        (NAME, "served-model-name:glm-5  # a comment", "write a space after the colon"),
        (NAME, "served-model-name:glm-5\n      dtype:auto", "write a space after the colon"),
        (FLAG, "seed:1", "write a space after the colon"),
        (FLAG, "additional-config:{a: 1}", "write a space after the colon"),
        (FLAG, "additional-config: {a:[1, 2], b:{c: 1}}", "write a space after the colon"),
        ("cluster: glm5", "cluster:glm5", "write a space after the colon"),
        ("model: /models/glm", "model:/models/glm", "write a space after the colon"),
        ("address: 10.0.0.1", "address:10.0.0.1", "write a space after the colon"),
        ("npu-2: 1}", "npu-2:1}", "write a space after the colon"),
        (VARIABLE, "A:1", "write a space after the colon"),
        (VARIABLE, "A=1", "a colon and a space instead of ="),
        (VARIABLE, "export A=1\n      B: 2", "a colon and a space instead of ="),
        (FLAG, "--enforce-eager", "this line has no key"),
        (LAST, f"{LAST}env: {{A: 0,1}}", "a value with commas"),
        (VARIABLE, 'A: "C:\\models"', "a backslash in double quotes"),
        ("    port: 1025", "\tport: 1025", "a tab indents this line"),
        ("    port: 1025", "  \tport: 1025", "a tab indents this line"),
        ("port: 1025", "port:\t10:\t25", "a second ': '"),
        (FLAG, "--seed: 1\n      seed: 2", "is not a flag"),
        (FLAG, "--seed:", "it has no value"),
        ("# 两台", "```yaml\n# 两台", "fence of a code block"),
        ("500GB", "500X", "is not a size"),
        ("90m", "1h30", "is not a duration"),
    ],
)
def test_an_error_has_the_true_line_and_cause(old: str, written: str, cause: str) -> None:
    with pytest.raises(UsageError) as caught:
        read(old, written)
    (line,) = caught.value.lines
    assert line.startswith(f"c.yaml:{find_line(old) + written.startswith(LAST)}: ")
    assert cause in line
