"""The man page and the completions are generated from the parsers, and cover every command and option."""

from __future__ import annotations

import re
import shutil
import subprocess

import completions
import manual
import pytest

from tests.support.waiting import scale
from yrnode.cli.main import COMMANDS, create_parser


@pytest.fixture(scope="module")
def page() -> str:
    return manual.manual()


@pytest.fixture(scope="module")
def bash() -> str:
    return completions.completions("bash")


def section(page: str, verb: str) -> str:
    heading = re.escape(".SS yrnode " + verb.replace("-", r"\-"))
    return re.split(rf"{heading}\b", page)[1].partition("\n.S")[0]


@pytest.mark.parametrize("verb", COMMANDS)
def test_the_page_lists_the_options_of_each_command(page: str, verb: str) -> None:
    text = section(page, verb).replace(r"\-", "-").replace(r"\:", "")
    for action in manual.list_own_options(create_parser(verb)):
        assert f"\\fB{manual.format_option(action)}\\fR\n{action.help}".replace("…", "...") in text


def test_the_page_lists_common_options_once(page: str) -> None:
    shared = {
        verb: [manual.format_option(a) for a in manual.list_common_options(create_parser(verb))] for verb in COMMANDS
    }
    assert all(names == shared["run"] for names in shared.values())
    for name in shared["run"]:
        plain = name.replace("-", r"\-")
        assert page.replace(r"\:", "").count(f"\\fB{plain}\\fR") == 1


def test_an_option_that_is_new_is_on_the_page(monkeypatch: pytest.MonkeyPatch) -> None:
    def with_one_more(verb: str) -> object:
        parser = create_parser(verb)
        parser.add_argument("--new-one", help="brand new")
        return parser

    monkeypatch.setattr(manual, "create_parser", with_one_more)
    assert manual.manual().count("brand new") == len(COMMANDS)


def test_the_date_of_the_page_is_reproducible(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "86400")
    assert '"1970-01-02"' in manual.manual().splitlines()[0]


@pytest.mark.skipif(not shutil.which("groff"), reason="no groff here")
@pytest.mark.parametrize("width", [60, 78, 120])
def test_a_search_finds_every_command_and_flag(page: str, width: int) -> None:
    argv = ["groff", "-man", "-Tascii", "-P-cbou", f"-rLL={width}n"]
    done = subprocess.run(argv, input=page, capture_output=True, text=True, timeout=scale(30), check=True)
    assert done.stderr == ""
    assert [verb for verb in COMMANDS if f"\n   yrnode {verb}" not in done.stdout] == []
    assert re.findall(r"--\S+-\n", done.stdout) == []


@pytest.mark.skipif(not shutil.which("groff"), reason="no groff here")
def test_groff_accepts_the_page(page: str) -> None:
    done = subprocess.run(
        ["groff", "-man", "-ww", "-z", "-Tutf8"],
        input=page,
        capture_output=True,
        text=True,
        timeout=scale(20),
        check=True,
    )
    assert done.stderr == ""


def completed(script: str, *words: str) -> list[str]:
    """What bash offers for the last word."""
    asked = " ".join(f"'{w}'" for w in words)
    ask = f"COMP_WORDS=({asked}); COMP_CWORD={len(words) - 1}\n_shtab_yrnode\nprintf '%s\\n' \"${{COMPREPLY[@]}}\""
    done = subprocess.run(
        ["bash", "--norc"], input=f"{script}\n{ask}", capture_output=True, text=True, timeout=scale(20), check=True
    )
    return done.stdout.split()


def test_bash_offers_every_command(bash: str) -> None:
    assert set(completed(bash, "yrnode", "")) == set(COMMANDS)
    assert completed(bash, "yrnode", "sta") == ["status", "starts", "start"]


def test_bash_offers_every_option_of_every_command(bash: str) -> None:
    for verb in COMMANDS:
        options = {flag for action in create_parser(verb)._actions for flag in action.option_strings}
        assert set(completed(bash, "yrnode", verb, "-")) == options


def test_bash_offers_values(bash: str) -> None:
    assert completed(bash, "yrnode", "status", "-o", "") == ["text", "json"]
    assert completed(bash, "yrnode", "probe", "") == ["live", "ready", "router"]
    assert "daemon-kill" in completed(bash, "yrnode", "drill", "")
    assert "/etc/" in [word.rstrip("/") + "/" for word in completed(bash, "yrnode", "check", "--config", "/et")]


def test_zsh_has_every_command_and_option() -> None:
    script = completions.completions("zsh")
    assert script.startswith("#compdef yrnode\n")
    for verb in COMMANDS:
        _, found, rest = script.partition(f"\n_shtab_yrnode_{verb.replace('-', '_')}_options=(\n")
        assert found, verb
        options = rest.partition("\n)\n")[0]
        flags = {flag for action in create_parser(verb)._actions for flag in action.option_strings}
        assert [flag for flag in sorted(flags - {"-h"}) if flag not in options] == []
