"""A secret is hidden whatever its form, in every list of words of the cluster file."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.programs.conftest import by_name
from yrnode.cli.render import render_node
from yrnode.config.diff import diff_clusters
from yrnode.config.redacted_text import redact_yaml
from yrnode.config.yaml import parse_yaml
from yrnode.model.redaction import Redactor
from yrnode.process import instance_record, process_table
from yrnode.process.instance_record import InstanceRecord, ProcessId
from yrnode.process.process_table import parse_cmdline
from yrnode.programs.known_secrets import create_redactor, find_secret_key, list_file_secrets, list_running_secrets

HEAD = "cluster: c\nnodes: {n0: {address: 192.0.2.21}}\ndatasystem: false\n"
GROUPS = "groups: {g: {model: /m, ranks: {n0: 1}}}\n"
PLACES = {
    "service": GROUPS + "services: {s: {nodes: [n0], argv: %s}}",
    "router": GROUPS + "router: {node: n0, kind: command, argv: %s}",
    "bin": GROUPS + "bin: {vllm: %s}",
}
MARK = "87654321"
SECRETS = ["-abc87654321", "--abc87654321", "-a=87654321", "a b 87654321", "it's-87654321", "0087654321", "-87654321"]


def list_commands(secret):
    yield ["prog", "--requirepass", secret, "--verbose"]
    yield ["prog", f"--db-password={secret}", "--verbose"]
    yield ["env", f"PGPASSWORD={secret}", "prog", "--verbose"]
    yield ["sh", "-c", f"exec prog --requirepass {shlex.quote(secret)} --verbose"]


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("secret", SECRETS)
def test_it_is_shown_nowhere(create_host, place, secret):
    before = create_host(HEAD + PLACES[place] % "[other]").cluster
    for argv in list_commands(secret):
        # A number has no quotes.
        text = HEAD + PLACES[place] % json.dumps(argv).replace('"0087654321"', "0087654321")
        host = create_host(text)
        redact = create_redactor(host.cluster, "c.yaml", ())
        of_logs = Redactor(list_file_secrets(parse_yaml(text.encode(), "c.yaml").data, "c.yaml"))
        shown = {
            "render": render_node(host.cluster, "n0", list(by_name(host).values())),
            "apply": diff_clusters(before, host.cluster),
            "config show": redact_yaml(text, redact),
            "status": parse_cmdline("".join(f"{word}\0" for word in argv).encode()),
        }
        for name, output in shown.items():
            assert MARK not in str(output), name
            assert "--verbose" in str(output), name
        assert {each(f"wrong: {secret}.") for each in (redact, of_logs)} == {"wrong: ***."}
        assert find_secret_key(host.cluster.model_dump(mode="json"))


def test_each_key_of_vllm_is_hidden(create_host):
    host = create_host(HEAD + GROUPS.replace("/m", "/m, args: {api-key: [--a87654321, -b87654321], seed: 1}"))
    (rank,) = (spec for name, spec in by_name(host).items() if name.startswith("rank/"))
    (shown,) = render_node(host.cluster, "n0", [rank])["components"]
    assert "87654321" not in str((shown, rank.argv))
    assert shown["argv"][-2:] == ["--seed", "1"]
    assert json.loads(rank.env["YRNODE_API_KEY_LIST"]) == ["--a87654321", "-b87654321"]


@pytest.mark.parametrize("flag", ["--no-password", "--password-stdin", "--enable-token", "--hf-token"])
def test_a_flag_after_a_switch_is_no_secret(create_host, flag):
    argv = ["prog", flag, "--host", "somewhere", "-v"]
    host = create_host(HEAD + PLACES["service"] % json.dumps(argv))
    assert render_node(host.cluster, "n0", [by_name(host)["service/s"]])["components"][0]["argv"] == argv
    assert Redactor()(" ".join(argv)) == " ".join(argv)
    assert not find_secret_key(host.cluster.model_dump(mode="json"))


def test_an_unknown_one_is_hidden_in_a_log():
    assert Redactor()("prog --requirepass -abc87654321 -v") == "prog --requirepass *** -v"


@pytest.mark.parametrize("written", ["'it''s 87654321'", '"密\\"87654321"'])
def test_it_is_hidden_in_the_plain_text_of_the_file(written):
    """The support archive has that text, also inside JSON."""
    text = f"services:\n  s:\n    argv:\n    - prog\n    - --requirepass\n    - {written}\n"
    redact = Redactor(list_file_secrets(parse_yaml(text.encode(), "c.yaml").data, "c.yaml"))
    assert MARK not in redact(text) + redact(json.dumps(text))


# The known secrets of a node include those of running components that are no longer in the cluster file.


TOKEN, KEY = "planted-token-1", "planted-key-2"


def test_the_secrets_of_a_running_process_are_known_until_it_exits(tmp_path: Path) -> None:
    program = "import sys; print(flush=True); sys.stdin.read()"
    child = subprocess.Popen(
        [sys.executable, "-c", program, "--api-key", KEY],
        env={"HF_TOKEN": TOKEN, "PLAIN": "harmless"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    try:
        assert child.stdout is not None
        child.stdout.readline()
        proc = process_table.read_process(child.pid)
        assert proc is not None
        kept = InstanceRecord(
            "rank/s/0", "i1", 1, "m", "h", process_table.read_boot_id(), 0, launcher=ProcessId.from_process(proc)
        )
        kept.save(instance_record.get_record_path(tmp_path, "rank/s/0"))
        (tmp_path / "damaged.json").write_text("{")
        assert set(list_running_secrets(tmp_path)) == {TOKEN, KEY}
    finally:
        child.communicate()
    assert list_running_secrets(tmp_path) == []


def test_without_instance_records_there_are_no_secrets(tmp_path: Path) -> None:
    assert list_running_secrets(tmp_path / "none") == []
