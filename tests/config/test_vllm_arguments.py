"""The cluster file, the importer and the demo read vLLM's flags alike."""

import shlex
from pathlib import Path

import pytest

from tests.support.vllm_spellings import SPELLINGS
from yrnode.config.arguments import parse_flags
from yrnode.config.layout_flags import find_layout_flags
from yrnode.config.load import parse_cluster_file
from yrnode.demo.cpu_replicas import parse_replica_flags
from yrnode.demo.stack import parse_extra_flags
from yrnode.deploy.hosts.node_paths import list_flag_paths
from yrnode.importer.model.import_notes import ALL_SCRIPTS, ImportNotes
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.vllm_flags import parse_serve_flags
from yrnode.model.errors import UsageError
from yrnode.model.layout import hash_block_format
from yrnode.programs.vllm.spec.block_format import compute_block_format


def load_with_flags(words):
    """The flags are items of a list in `args`."""
    text = f"""cluster: c
nodes: {{a: {{address: 10.0.0.1}}}}
groups:
  p: {{ranks: {{a: 2}}, model: /m, kv_connector: {{ascend_store: {{}}}}, args: {{max-model-len: [4096, {words}]}}}}
"""
    return parse_cluster_file(text.encode(), "cluster.yaml", Path("/")).cluster


@pytest.mark.parametrize(("line", "expected"), SPELLINGS.items())
def test_a_list_in_args_has_the_flags_of_vllm(line, expected):
    assert parse_flags({"enforce-eager": shlex.split(line)}) == {"enforce-eager": True, **expected}


@pytest.mark.parametrize(("line", "expected"), SPELLINGS.items())
def test_the_demo_passes_the_same_flags_on(line, expected):
    assert parse_flags(parse_extra_flags(shlex.split(line))) == expected


# The importer takes a value that begins with two dashes for a flag.
@pytest.mark.parametrize("line", [line for line in SPELLINGS if "'--" not in line])
def test_the_importer_finds_the_same_flags(line):
    process = StartedProcess(ALL_SCRIPTS, ("vllm", "serve", "/m", *shlex.split(line)))
    assert parse_flags(parse_serve_flags(process, ImportNotes())) == {"model": "/m", **SPELLINGS[line]}


@pytest.mark.parametrize("words", [["-tp", "2"], ["--tensor=2"], ["--tensor_parallel_size", "2"]])
def test_the_demo_keeps_its_own_values_in_any_spelling(words):
    with pytest.raises(UsageError, match=r"--tensor-parallel-size: .* depends on its own value"):
        parse_replica_flags(words)


@pytest.mark.parametrize(
    ("words", "key"), [("-tp, 2", "tensor_parallel"), ("-dpl, 1", "ranks"), ("-n=2", "nodes_per")]
)
def test_a_short_flag_that_places_ranks_gets_a_warning(words, key):
    [(_, problem)] = find_layout_flags(load_with_flags(words))
    assert f"set {key}" in problem


def hash_blocks(words):
    cluster = load_with_flags(words)
    return hash_block_format(compute_block_format(cluster, cluster.groups["p"]))


@pytest.mark.parametrize(
    ("words", "digest"),
    [
        ("--seed, 1", "952f6e7538d4684e"),
        ("--quantization, ascend", "faf69dcae60fb505"),
        ("--block-size, 64", "f2129b369840f748"),
        ("--speculative-config.method, mtp", "732523587d994758"),
    ],
)
def test_the_digest_of_the_blocks_is_the_one_that_group_records_have_stored(words, digest):
    assert hash_blocks(words) == digest


def test_two_spellings_give_the_same_kind_of_blocks_only_for_the_same_setting():
    settings = [
        ["--seed, 1", "-ep", "-O3", "-cc.mode=3", "--pipeline, 1", "--served, m", "-tp, 1"],
        ["-q, ascend", "--quantization=ascend"],
        ["-q, awq"],
        ["-pp, 2", "--pipeline, 2", "--pipeline_parallel_size=2"],
        ["-dcp, 2", "--decode-context-parallel-size, 2"],
        ["-pcp, 2"],
        ["-sc.method=mtp", "--speculative-config.method, mtp"],
        ["--tensorizer, 2"],
        ["--revision="],
        ["--revision"],
    ]
    digests = [set(map(hash_blocks, spellings)) for spellings in settings]
    assert [len(same) for same in digests] == [1] * len(settings)
    assert len(set.union(*digests)) == len(settings)


@pytest.mark.parametrize("words", ["-tp, 2", "--tensor=2"])
def test_a_short_flag_for_another_tensor_parallel_size_gives_other_blocks(words):
    assert hash_blocks(words) != hash_blocks("--seed, 1")


def test_a_container_gets_the_path_of_a_short_flag():
    paths = list_flag_paths({"seed": ("1", "-sc.model=/draft", "--chat_template=/chat")})
    assert sorted(paths) == ["/chat", "/draft"]
