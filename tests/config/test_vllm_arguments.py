"""The cluster file, the importer and the demo read vLLM's flags alike, and an upgrade keeps what depends on them."""

import shlex
from pathlib import Path

import pytest

from tests.support.vllm_spellings import SPELLINGS
from tests.upgrade.file_variants import BASE, STORE, format_file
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
    text = format_file(BASE | STORE | {"groups.p.args": f"{{max-model-len: [4096, {words}]}}"})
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


@pytest.mark.parametrize(
    ("words", "digest"),
    [
        ("-ep", "840ebb988d91666f"),
        ("-q, ascend", "92d7b14da845668f"),
        ("-O3", "452a387a138cabda"),
        ("-cc.mode=3", "1bac9bf71eda09f7"),
        ("--pipeline, 1", "e3fd7da9e3d156d6"),
        ("--revision=", "065c423d6bbb908b"),
        ("--kv_t.kv_connector=AscendStoreConnector, --kv-transfer.kv_role, kv_both", "3dc8f2e602e352e5"),
    ],
)
def test_the_digest_of_the_blocks_is_that_of_0_5_0(words, digest):
    cluster = load_with_flags(words)
    assert hash_block_format(compute_block_format(cluster, cluster.groups["p"])) == digest


def test_a_container_gets_the_mounts_of_0_5_0():
    assert list(list_flag_paths({"seed": ("1", "-sc.model=/draft", "--chat_template=/chat")})) == ["/chat"]
