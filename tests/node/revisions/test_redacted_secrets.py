"""The `***` that stands for a secret in yrnode's output never becomes a secret."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.config.stored_text import parse_stored
from tests.node.revisions.test_library import open_library
from tests.node.revisions.two_revisions import RENDERER, Edits, load
from tests.support.commands import call_yrnode
from yrnode.config.load import parse_cluster_file
from yrnode.config.redacted_text import redact_yaml
from yrnode.model.errors import UsageError
from yrnode.model.identity import Requester
from yrnode.model.revision import CurrentRevision, Revision
from yrnode.node.operator.apply import ApplyRequest, apply_revision
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.node.revisions.key_watch import KeyWatch
from yrnode.node.revisions.startup import find_local_config
from yrnode.programs.known_secrets import create_redactor

ADVICE = "it has *** in place of a redacted secret; write the real secret there"
SECRET = "swordfish-2027"
KEY = "env.VLLM_API_KEY"
DECORATION = "# *** production ***\n"


def add_service(*argv: str) -> Edits:
    return {"services.s": {"nodes": ["a"], "argv": list(argv)}}


def write_text(*edits: Edits) -> str:
    return DECORATION + json.dumps(json.loads(load(1, *edits).revision.text), indent=1)


def show(text: str) -> str:
    """Return the text as `yrnode config show` prints it."""
    return redact_yaml(text, create_redactor(RENDERER.parse_revision(Revision(1, text)), RENDERER.file, ()))


def parse(text: str, *, is_stored: bool = False) -> tuple[str, ...]:
    if is_stored:
        return parse_stored(text, name="shown.yaml").warnings
    return parse_cluster_file(text.encode(), "shown.yaml", Path("/")).warnings


def install_revisions(directory: Path, *texts: str) -> Path:
    """Return the cluster file of node a, which has stored these texts. It equals the last one, which is current."""
    file = directory / "cluster.yaml"
    file.write_text(texts[-1])
    files = RevisionFiles(directory)
    for number, text in enumerate(texts, 1):
        revision = Revision(number, text)
        files.save_text(revision)
    files.save_state(SavedRevisions(node="a", file=str(file), current=revision.id))
    return file


def place_in(directory: Path) -> Edits:
    return {"state_dir": str(directory), "run_dir": str(directory / "run"), "log_dir": str(directory / "log")}


async def post_apply(directory: Path, request: ApplyRequest) -> None:
    """Do what the route does, on a node without etcd."""
    library = open_library(directory, "a", (directory / "cluster.yaml").read_text())
    state = library.node_state
    state.etcd_available = state.cluster_synced = True
    current = CurrentRevision(library.current.revision.id)
    state.cluster = replace(state.cluster, etcd_data_id="data", current_revision=current)
    sync: Any = SimpleNamespace(library=library, node_state=state, lock=asyncio.Lock(), trusts_etcd=False)
    sync.validator = SimpleNamespace(key_watch=KeyWatch(library, None))
    await apply_revision(sync, request, Requester("root", "root"))


@pytest.mark.parametrize(
    ("edits", "key"),
    [
        ({KEY: SECRET}, KEY),
        ({"groups.blue.env.HF_TOKEN": SECRET}, "groups.blue.env.HF_TOKEN"),
        ({"env.MIRROR": "hf_" + "a" * 30}, "env.MIRROR"),
        ({"env.HTTPS_PROXY": f"http://me:{SECRET}@proxy:3128"}, "env.HTTPS_PROXY"),
        ({"env.HEADERS": f"Authorization=Bearer {SECRET}"}, "env.HEADERS"),
        ({"env.OPTIONS": f"user=me password={SECRET} port=1"}, "env.OPTIONS"),
        ({"env.OPTIONS": f"--token {SECRET} --verbose"}, "env.OPTIONS"),
        ({"env.PEM": f"-----BEGIN PRIVATE KEY-----\n{SECRET}\n-----END PRIVATE KEY-----"}, "env.PEM"),
        ({"groups.blue.args.hf-token": [SECRET]}, "groups.blue.args.hf-token[0]"),
        ({"groups.blue.args.more": {"s3": {"secret_key": SECRET}}}, "groups.blue.args.more.s3.secret_key"),
        ({"groups.blue.args.more": json.dumps({"password": SECRET})}, "groups.blue.args.more"),
        ({"groups.blue.args.more": {"sk-" + "a" * 20: "me"}}, "groups.blue.args.more"),
        ({"notify.receivers.ops": {"kind": "json", "url": f"https://chat/{SECRET}"}}, "notify.receivers.ops.url"),
        (add_service("redis-server", "--requirepass", SECRET), "services.s.argv[2]"),
        (add_service("server", f"--password={SECRET}"), "services.s.argv[1]"),
        (add_service("sh", "-c", f"PGPASSWORD={SECRET} exec psql"), "services.s.argv[2]"),
        (add_service("curl", "https://hooks.slack.com/services/T0/B0/abcdefgh"), "services.s.argv[1]"),
    ],
)
def test_a_redacted_file_is_invalid_but_its_stored_revision_opens(edits: Edits, key: str) -> None:
    shown = show(write_text(edits))
    with pytest.raises(UsageError) as raised:
        parse(shown)
    (line,) = raised.value.lines
    assert line.endswith(f": {key}: {ADVICE}")
    assert "***" in shown.splitlines()[int(line.split(":")[1]) - 1] or key.endswith(".more")
    # No release has stored it: these asterisks are not a URL.
    if not key.startswith("notify"):
        assert line in parse(shown, is_stored=True)


@pytest.mark.parametrize("value", ["*** production ***", "a *** b", "***bold***", "****", "/data/***", "k***y"])
@pytest.mark.parametrize("key", ["env.BANNER", KEY])
def test_other_asterisks_are_ordinary_text(key: str, value: str) -> None:
    assert parse(write_text({key: value}, add_service("sh", "-c", f"echo '{value}'"))) == parse(write_text())


@pytest.mark.parametrize(
    "edits",
    [
        add_service("sh", "-c", 'echo "***"; serve'),
        {"groups.blue.args.chat-template": "{{ '***' + messages[0].content }}"},
        {"groups.blue.args.override-generation-config": json.dumps({"stop": ["***"]})},
    ],
)
def test_quoted_asterisks_in_a_longer_text_are_ordinary_too(edits: Edits) -> None:
    assert [warning for warning in parse(write_text(edits)) if ADVICE in warning] == []


@pytest.mark.parametrize("value", ["***", "--upstream=***", '{"upstream": "***"}'])
def test_asterisks_as_a_whole_value_are_rejected_under_any_name(value: str) -> None:
    with pytest.raises(UsageError, match=r"env\.OPTIONS: it has"):
        parse(write_text({"env.OPTIONS": value}))


@pytest.mark.parametrize("line", ["env: {HF_TOKEN: ***}", "env:\n  HF_TOKEN: *** # the hub"])
def test_asterisks_without_quotes_get_the_same_advice(line: str) -> None:
    with pytest.raises(UsageError) as raised:
        parse(f"cluster: c\n{line}\n")
    assert raised.value.lines[0].endswith(f": HF_TOKEN: {ADVICE}")


@pytest.mark.parametrize("command", ["check", "render", "run", "apply", "apply --local", "deploy --yes", "certs"])
def test_commands_reject_a_redacted_file(tmp_path: Path, command: str) -> None:
    file = tmp_path / "cluster.yaml"
    addresses = {f"nodes.{name}.address": f"127.0.0.{at}" for at, name in enumerate("abc", 1)}
    file.write_text(show(write_text(place_in(tmp_path), addresses, {KEY: SECRET})))
    result = call_yrnode(*command.split(), "--config", file)
    (line,) = result.stderr.splitlines()
    assert (result.returncode, line.endswith(f": {KEY}: {ADVICE}")) == (2, True)
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(
    ("edit", "key"),
    [(('serve"', 'serve -v"'), "s.argv[2]"), (('"-c"', '"-e", "-c"'), "s.argv[3]"), (('"s":', '"t":'), "t.argv[2]")],
    ids=["changed", "moved", "renamed"],
)
async def test_a_copy_of_a_secret_in_any_text_must_be_restored_too(tmp_path: Path, edit: tuple, key: str) -> None:
    text = write_text(place_in(tmp_path), {KEY: SECRET}, add_service("sh", "-c", f"login {SECRET} && serve"))
    file = install_revisions(tmp_path, text)
    edited = tmp_path / "edited.yaml"
    edited.write_text(show(text).replace('"***"', f'"{SECRET}"').replace(*edit))
    expected = f": services.{key}: {ADVICE}"

    result = call_yrnode("apply", edited, "--local", "--yes", "--config", file, "--node", "a")
    assert (result.returncode, result.stderr.strip().endswith(expected)) == (2, True)
    with pytest.raises(UsageError) as raised:
        await post_apply(tmp_path, ApplyRequest(edited.read_text()))
    assert raised.value.lines[0].endswith(expected)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_the_route_rejects_a_redacted_text_and_such_an_earlier_revision(
    tmp_path: Path, is_stored: bool
) -> None:
    text = write_text(place_in(tmp_path), {KEY: SECRET})
    install_revisions(tmp_path, show(text) if is_stored else text + "\n", text)
    with pytest.raises(UsageError) as raised:
        await post_apply(tmp_path, ApplyRequest(number=1) if is_stored else ApplyRequest(show(text)))
    assert raised.value.lines[0].endswith(f": {KEY}: {ADVICE}")


@pytest.mark.parametrize("name", ["state", "my state+1@a"])
def test_a_daemon_finds_its_revision_although_its_file_is_now_invalid(tmp_path: Path, name: str) -> None:
    directory = tmp_path / name
    directory.mkdir()
    shown = show(write_text(place_in(directory), {KEY: SECRET}))
    assert find_local_config(str(install_revisions(directory, shown)), "a").current.text == shown


def test_a_node_that_runs_such_a_file_starts_and_can_get_the_real_secret(tmp_path: Path) -> None:
    text = write_text(place_in(tmp_path), {KEY: SECRET})
    file = install_revisions(tmp_path, show(text))
    library = open_library(tmp_path, "a", show(text))
    assert library.current.cluster.env["VLLM_API_KEY"] == "***"

    # The stored router has no relay, so its entry is open.
    text = write_text(place_in(tmp_path), {KEY: SECRET, "router.guard": True})
    file.write_text(text)
    assert call_yrnode("apply", "--local", "--yes", "--config", file, "--node", "a").returncode == 0
    assert open_library(tmp_path, "a", text).current.cluster.env["VLLM_API_KEY"] == SECRET
