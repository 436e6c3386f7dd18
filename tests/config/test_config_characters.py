"""Invisible and look-alike characters are rejected with name, file and line, wherever values enter."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from yrnode.config.load import load_cluster
from yrnode.config.local_node import identify_node
from yrnode.importer.cluster_file import ImportResult, import_scripts
from yrnode.model.errors import UsageError
from yrnode.programs.base.spec.environment import source_scripts

CLUSTER = "nodes: {n0: {address: 127.0.0.1}}\ngroups: {g: {ranks: {n0: 1}, model: m}}\ncluster: c\n"


def source(path: Path) -> object:
    return source_scripts([path], {"PATH": os.defpath})


def convert(path: Path) -> ImportResult:
    return import_scripts([str(path)])


def write_file(directory: Path, read: object, line: str) -> Path:
    """A valid file for `read`, with `line` as its second line."""
    rest = {load_cluster: CLUSTER, source: "true\n", convert: "vllm serve /m\n"}[read]
    (directory / "file").write_bytes(f"# \u201c\uff1a\xa0\n{line}\n{rest}".encode())
    return directory / "file"


@pytest.mark.parametrize(
    ("read", "line", "name"),
    [
        (load_cluster, "\u3000log_dir: /secret", "IDEOGRAPHIC SPACE"),
        (load_cluster, "env: {A: '/secret\uff1a/b'}", "FULLWIDTH COLON"),
        (load_cluster, "env: {A: 'secret\uff0cb'}", "FULLWIDTH COMMA"),
        (load_cluster, "log_dir\uff1a/secret", "FULLWIDTH COLON"),
        (load_cluster, "log_dir: \u201c/日志\u201d", "U+201C"),
        (load_cluster, "env: {A: 'secret #\u200b'}", "ZERO WIDTH SPACE"),
        (load_cluster, 'env: {A: "secret\\r"}', "CARRIAGE RETURN"),
        (load_cluster, 'env_from: ["\\0"]', "U+0000"),
        (source, "export A=secret\r\nexport B=1\r", "CARRIAGE RETURN"),
        (source, "export A=$(printf 'secret\\r')", "CARRIAGE RETURN"),
        (source, "export\xa0A=secret", "NO-BREAK SPACE"),
        (source, "export A=\u201csecret\u201d", "U+201C"),
        (convert, "export A=\u201csecret\u201d", "U+201C"),
        (convert, "etcd \u2013-name secret", "EN DASH"),
    ],
)
def test_rejected(tmp_path: Path, read: Callable[[Path], object], line: str, name: str) -> None:
    path = write_file(tmp_path, read, line)
    with pytest.raises(UsageError) as error:
        read(path)
    (message,) = error.value.lines
    assert (f"{path}:2: " in message, name in message, "secret" in message) == (True, True, False)


@pytest.mark.parametrize(
    ("read", "line"),
    [
        (load_cluster, "log_dir: /日志\uff08新\uff09\r"),
        (load_cluster, "log_dir: /GLM\uff08新\uff09"),
        (load_cluster, "log_dir: '/GLM\uff08v2\uff09\u2013a'"),
        (load_cluster, "env: {A: 'GLM\uff1a新'}"),
        (load_cluster, 'env: {A: "\\uFF1A\\t\\n"}  # \uff1a'),
        (source, "echo \u201cready\u201d"),
        (source, "export LESS_TERMCAP_md=$'\\e[1m'"),
        (convert, "echo \u201cready\u201d"),
        (convert, "export\xa0A=1"),
    ],
)
def test_accepted(tmp_path: Path, read: Callable[[Path], object], line: str) -> None:
    assert read(write_file(tmp_path, read, line))


def test_the_import_reports_windows_line_ends(tmp_path: Path) -> None:
    result = convert(write_file(tmp_path, convert, "export A=1\r"))
    assert "A: 1\n" in result.text
    assert any("CR" in note.text for note in result.notes.dropped)


def test_variables_of_the_caller(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"ASCEND_X.*CARRIAGE RETURN"):
        source_scripts([], {"ASCEND_X": "1\r"})
    with pytest.raises(UsageError, match="CARRIAGE RETURN"):
        identify_node(load_cluster(write_file(tmp_path, load_cluster, "")), "n0\r")
