"""Old options, choices and requests have the effect of their replacements, and are not advertised."""

import json

import aiohttp
import pytest

from tests.api.fake_node_handle import R0, START, rank, snapshot
from tests.cli.command_line import run_command
from yrnode.cli.main import COMMANDS, create_parser
from yrnode.compat.deprecated.commands import parse_arguments
from yrnode.model.cause import Cause, Reason
from yrnode.model.errors import UsageError
from yrnode.model.event import EventType


def parse(line):
    command, *argv = line.split()
    return vars(parse_arguments(create_parser(command), argv))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        *((f"{verb} a --why x", f"{verb} a --reason x") for verb in ("start", "stop", "restart", "pause", "resume")),
        ("fence a --why=x", "fence a --reason x"),
        ("drain --why x", "drain --reason x"),
        ("drill store-down --limit 1.5 --why x", "drill etcd-down --timeout 1500ms --reason x"),
        ("drill --why store-down store-empty", "drill etcd-empty --reason store-down"),
        ("events --since 3", "events --after 3"),
        ("events --since 0 -n 5", "events --after 0"),
        ("events --since -1", "events --after 0"),
    ],
)
def test_an_old_command_line_equals_the_new_one_and_prints_one_notice(old, new, capsys):
    expected = parse(new)
    assert capsys.readouterr() == ("", "")
    assert parse(old) == expected
    out, err = capsys.readouterr()
    assert (out, err.count("\n"), "is deprecated, use" in err) == ("", 1, True)


@pytest.mark.parametrize("line", ["events --since 3s", "drill kill", "drill kill store-down", "stop -- --why"])
def test_the_command_lines_of_today_mean_what_they_meant(line, capsys, monkeypatch):
    monkeypatch.setattr("time.time", lambda: 1000.0)
    command, *argv = line.split()
    assert parse(line) == vars(create_parser(command).parse_args(argv))
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    "line",
    [
        "drill kill --limit 0",
        "drill kill --limit nan",
        "drill kill --limit 5s",
        "events --since 1.5",
        "logs a --why x",
    ],
)
def test_a_wrong_value_is_an_error_without_a_notice(line, capsys):
    with pytest.raises(UsageError):
        parse(line)
    assert capsys.readouterr() == ("", "")


def test_no_help_shows_an_old_name(run_main):
    text = run_main("--help")[1] + "".join(run_main(command, "--help")[1] for command in COMMANDS)
    assert "--reason" in text
    assert [name for name in ("--why", "--limit", "store-down", "store-empty", "reload") if name in text] == []


async def test_a_command_sends_its_old_option_and_prints_the_old_keys(api, node, file):
    code, out, _ = await run_command("stop", "worker", "--why", "repair", "--yes", "-o", "json", "--config", file)
    answer = json.loads(out)
    assert (code, answer["verb"], answer["done"], node.asked[0][-1]) == (0, "stop", True, "repair")


async def test_events_have_their_old_keys_with_and_without_a_daemon(api, node, file):
    node.events.emit(R0, EventType.STARTING, START)
    node.events.emit("serve", EventType.GROUP_RESTARTING, Cause(Reason.EXITED, "exited", "code 3"))
    argv = ("events", "--since", "1", "-o", "json", "--config", file)
    served = json.loads((await run_command(*argv))[1])
    assert (served["what"], served["text"], served["evidence"]) == ("bump", served["message"], "code 3")
    await api.close()
    node.events.flush()
    assert json.loads((await run_command(*argv))[1]) == served


async def test_the_routes_accept_old_requests_and_stream_the_old_keys(api, node, tmp_path):
    node.state = snapshot(rank(R0))
    connector = aiohttp.UnixConnector(str(tmp_path / "run" / "yrnode.sock"))
    async with aiohttp.ClientSession("http://localhost", connector=connector) as session:
        async with session.post("/control/drill-store-down", json={"target": "etcd", "why": "test"}) as response:
            assert (await response.json())["seen_at"] == ["etcd"]
        async with session.post("/control/stop", json={"target": "worker", "why": "a", "reason": "b"}) as response:
            assert response.status == 400
        assert [(request[0], request[-1]) for request in node.asked] == [("drill-etcd-down", "test")]
        async with session.get("/cache") as response:
            assert (await response.json())["ranks"][R0]["meaning"] == "no-data"
        async with session.get("/stream") as response:
            lines = [await response.content.readline() for _ in range(8)]
    status, cache, event = (json.loads(line[6:]) for line in lines if line.startswith(b"data: "))
    assert (status["closing"], cache["ranks"][R0]["meaning"], event["what"]) == (False, "no-data", "drill")


def test_render_and_import_print_their_old_keys(run_main, file, tmp_path):
    for rendered in (
        json.loads(run_main("render", *more, "-o", "json", "--config", file)[1]) for more in ((), ("--all",))
    ):
        components = (rendered[0] if isinstance(rendered, list) else rendered)["components"]
        assert [component["plane"] for component in components] == ["store", "cache", "engine"]
    script = tmp_path / "serve.sh"
    script.write_text("curl x | sh\nvllm serve $MODEL --port 8000\n")
    imported = json.loads(run_main("import", script, "-o", "json")[1])
    assert [note["why"] for note in imported["open"]] == [note["reason"] for note in imported["unresolved"]] != []
    assert [note["why"] for note in imported["not_read"]] == [note["reason"] for note in imported["not_read"]] != []
