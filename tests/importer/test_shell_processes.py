"""Which processes scripts start where a part of them is not known, and which notes the operator gets."""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from yrnode.importer.model.import_notes import ImportNote, ImportNotes
from yrnode.importer.model.partial_values import format_unknown
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.shell import limits
from yrnode.importer.shell.processes import list_started_processes
from yrnode.model.errors import UsageError

SERVE = "vllm serve /m"
LAUNCH = "python launch_online_dp.py --dp-size 4 --tp-size 2 --dp-size-local 2 --dp-address 10.0.0.1"
TEMPLATE = 'local_ip=10.9.9.9\nexport IP=$local_ip\n[ $# -eq 7 ] || exit 1\nvllm serve /m "$@"\n'


class ParsedScripts:
    def __init__(self, files: list[str]) -> None:
        self.notes = ImportNotes()
        self.processes: list[StartedProcess] = list_started_processes(files, self.notes)
        self.commands = [format_unknown(" ".join(process.argv)) for process in self.processes]
        parts = (note for process in self.processes for note in process.unread_parts)
        self.reported: list[ImportNote] = list(dict.fromkeys([*self.notes.not_read, *parts]))


Read = Callable[[str | bytes | dict[str, str]], ParsedScripts]


@pytest.fixture
def read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Read:
    monkeypatch.chdir(tmp_path)

    def read_files(given: str | bytes | dict[str, str]) -> ParsedScripts:
        files = given if isinstance(given, dict) else {"x.sh": given}
        for name, content in files.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return ParsedScripts(list(files))

    return read_files


@pytest.mark.parametrize(
    "text",
    [
        f'if [ ! -d /m ]; then echo "no model" >&2; exit 1; fi\n{SERVE}',
        f'die() {{ echo "$*"; exit 1; }}\ncommand -v vllm >/dev/null || die missing\n{SERVE} || die failed',
        f'set -euo pipefail\nLOG=/logs/$(date +%F).log\nmkdir -p "$(dirname $LOG)" && {SERVE} 2>&1 | tee -a "$LOG"',
        f"nohup setsid stdbuf -oL {SERVE} >log 2>&1 </dev/null &\necho $! >pid\ntrap 'kill $(jobs -p)' EXIT\nwait",
        f"ps aux | grep vllm | awk '{{print $2}}' | xargs -r kill -9\npkill vllm || true\nsudo -E {SERVE}",
        f"for pid in $(pgrep vllm); do kill $pid; done\nwhile pgrep vllm; do sleep 1; done\nexec {SERVE}",
        f"until curl -s localhost:2379; do sleep 1; done\n{SERVE}",
        f"n=0\nwhile true; do nc -z a 1 && break; n=$((n+1)); [ $n -gt 600 ] && exit 1; sleep 1; done\n{SERVE}",
        f"for i in {{1..60}}; do if curl a; then break; fi; [ $i = 60 ] && exit 1; done\n{SERVE}",
        f"ready() {{ for i in $(seq 9); do curl a && return 0; sleep 1; done; return 1; }}\nready || exit 1\n{SERVE}",
        f"ready() {{ for i in 1 2; do curl a && return; done; exit 1; }}\nready\n{SERVE}",
        f"timeout 60 bash -c 'until curl a; do sleep 1; done' && {SERVE}",
        f"{SERVE} &\nif [ $? -ne 0 ]; then exit 1; fi\nwhile true; do sleep 60; done",
        f"while true; do {SERVE}; n=$((n+1)); sleep 5; done",
        f"until {SERVE}; do sleep 5; done",
        f"for i in 0 1; do\n{SERVE}\ndone",
        'if [ -z "$M" ]; then M=/m; fi\nvllm serve $M "$@"',
        f'if [ 1 = 2 ]; then extra=--headless; fi\nARGS="$ARGS "\n{SERVE} $extra $ARGS',
        f'log() {{ echo "$1"; }}\nlog "[INFO]\uff1a\u201cok\u201d"\necho "\uff1a" | tee a.log\n{SERVE} \\',
        "source /usr/local/Ascend/ascend-toolkit/set_env.sh\n. /venv/bin/activate\nvllm serve ${M:-/m}",
        f'shopt -s nullglob\nD=$(cd "$(dirname "$0")" 2>&1 >/dev/null && pwd)\ncd "$D"\n{SERVE}',
        f"export A=1\nsource /usr/local/memcache_hybrid/set_env.sh\n{SERVE}",
        f"D=/opt\nPATH=/a:$PATH\nexport PATH\nsource $D/env.sh\n{SERVE}",
        f"PID=$({SERVE} >log & echo $!)",
    ],
)
def test_ordinary_surroundings_need_no_note(read: Read, text: str) -> None:
    found = read(text)
    assert (found.commands, found.reported) == ([SERVE], [])


@pytest.mark.parametrize(
    ("text", "line", "words"),
    [
        (f"\nexport A=$(nproc)\n{SERVE}", 2, "$(nproc): the output"),
        (f"N=`nproc`\nM=$((N / 2))\n{SERVE} -tp $M", 2, "cannot be computed"),
        (f"if [ -f /x ]; then export A=1; fi\n{SERVE}", 1, "[ -f /x ]: its result is not known"),
        (f"export A=1\n[ -f /x ] || unset A\n{SERVE}", 2, "its result"),
        (f"A=1\n[ -f /x ] || export A\n{SERVE}", 2, "its result"),
        (f'A=()\n[ "$(uname -m)" = aarch64 ] || A=(-x)\n{SERVE} "${{A[@]}}"', 2, "its result"),
        (f"if curl a; then export A=1; fi\n{SERVE}", 1, "its result"),
        (f"[ -f /x ] && source /x\n{SERVE}", 1, "its result"),
        (f"case $1 in stop) pkill vllm;; start) {SERVE};; *) exit 1;; esac", 1, "case $1: its result"),
        (f'if [ "$ROLE" = p ]; then {SERVE} -p; else {SERVE} -d; fi', 1, "its result"),
        (f"pgrep vllm && exit 0\n{SERVE}", 1, "its result"),
        (f"for p in 1 2; do nc -z a $p && continue; {SERVE} --port $p & done", 1, "its result"),
        (f"{SERVE} || {SERVE} --enforce-eager", 1, "its result"),
        (f"N=1\n[ -f /x ] && N=0\nfor i in $(seq $N); do python a.py; done\n{SERVE}", 2, "its result"),
        (f"for i in $RANKS; do {SERVE} & done", 1, "read once"),
        (f"while read p; do {SERVE} & done <ports", 1, "its result"),
        (f"for p in 1 2; do {SERVE} --port $p; done", 1, "without &"),
        (f"for p in 1 2; do {SERVE} & done", 1, "several times"),
        (f"{SERVE} /a/*", 1, "pattern"),
        (f"{SERVE} <file", 1, "no input"),
        (f"numactl -N 0 {SERVE}", 1, "numactl -N 0: the cluster file has no key"),
        (f"nohup taskset -c 0-3 {SERVE}", 1, "taskset -c 0-3: "),
        (f"docker exec c bash -c '{SERVE}'", 1, "docker exec c: the container is not imported"),
        (f"export A=1\nsudo {SERVE}", 2, "sudo removes"),
        (f"ssh node1 {SERVE}", 1, "its node is not known"),
        (f"{SERVE} \\\n  # --a \\\n  --b 1", 3, "--b 1: bash runs this as a separate command"),
        (f"A = 1\n{SERVE}", 1, "without spaces"),
        (f"export A = 1\n{SERVE}", 1, "without spaces"),
        (f"bash other.sh 1\n{SERVE}", 1, "not among the files"),
        (f"source ./env.sh\n{SERVE}", 1, "env_from"),
        (f"source /site.sh\n{SERVE} --port ${{PORT:-1}}", 2, "/site.sh may set it"),
        (f'source /site.sh\n[ -z "$P" ] && P=1\n{SERVE} --port $P', 2, "/site.sh may set it"),
        (f"curl a | bash\n{SERVE}", 1, "not known"),
        (f'eval "$(cat commands)"\n{SERVE}', 1, "not known"),
        (f"cat >/a/pool.json <<E\n{{}}\nE\n{SERVE}", 1, "does not write this file"),
        (f"echo 1 | sudo tee /sys/a\n{SERVE}", 1, "does not write this file"),
        (f"OUT=$(ray start --head)\n{SERVE}", 1, "for its output"),
        (f"export A=${{PWD}}/a.json\n{SERVE}", 1, "where the script is now"),
        (f"D=$PWD\nexport A=$D/a.json\n{SERVE}", 2, "$PWD in A: read as"),
        (f'export A=$(cd "$(dirname $0)/.."; pwd)/a\n{SERVE}', 1, "where the script is now"),
        (f"export A=$(hostname -I)\n{SERVE}", 1, "several addresses"),
        (f"export A=$(< /key)\n{SERVE}", 1, "$(< /key): the output"),
        (f"f() {{ echo a >&2; }}\nexport A=$(f 2>&1)\n{SERVE}", 2, "the output"),
        (f"export A=$(echo a >/dev/stdout)\n{SERVE}", 1, "the output"),
        (f"export A=$(bash key.sh)\n{SERVE}", 1, "$(bash key.sh): the output"),
        (f"export A=$(. /key.sh)\n{SERVE}", 1, "the output"),
        (f"export A=$(declare -p B)\n{SERVE}", 1, "the output"),
        (f"export A=$(cd -)\n{SERVE}", 1, "the output"),
        (f"read A 3<<<a\n{SERVE} $A", 1, "its input"),
        (f"set -a; . /site.env; set +a\n{SERVE}", 1, "/site.env: env_from takes only"),
        (f"#!/bin/bash -ea\n. /site.env\n{SERVE}", 2, "/site.env: env_from takes only"),
        (f". /site.env\nexport A\n{SERVE}", 2, "export A: no given script sets"),
        (f"P=1\n. /site.env\n{SERVE} --port $P", 2, "P before source /site.env"),
        (f"set +B\n{SERVE}", 1, "this option"),
        (f"shopt -s nocasematch\n{SERVE}", 1, "this option"),
        (f"bash -O lastpipe -c '{SERVE}'", 1, "this option"),
        (f"export $(grep -v '^#' .env | xargs)\n{SERVE}", 1, "the variables that it sets are not known"),
        (f"declare -l A=B\n{SERVE}", 1, "not followed"),
        (f"declare -n A=B\n{SERVE}", 1, "not followed"),
        (f"declare -a 'A=(1 2)'\n{SERVE} $A", 1, "not followed"),
        (f"export a-b=1\n{SERVE}", 1, "bash rejects"),
        (f"printf -vA 1\n{SERVE}", 1, "not followed"),
        (f"export A=~root/a\n{SERVE}", 1, "~root: its value"),
        (f"{SERVE} ~+/a", 1, "~+: its value"),
        (f"{SERVE} /a/v[12]", 1, "pattern"),
        (f"A=a\n{SERVE} ${{A/a/x&}}", 2, "its value"),
        (f"RANDOM=1\n{SERVE} $RANDOM", 2, "not known"),
        (f"IFS=$(cat a)\nA=1\n{SERVE} $A", 3, "IFS"),
        (f"A=$(cat a)\n{SERVE} ${{A:+-x}}", 2, "read as not empty"),
        (f"{SERVE} $(readlink -f /latest)", 1, "symbolic links"),
        (f"f() {{ {SERVE} $2; }}\nf $(cat arguments)", 2, "$(cat arguments): the output"),
        (f"export A=$(cat a > >(cat))\n{SERVE}", 1, "the output"),
        (f"export A={{0..3}}\n{SERVE}", 1, "these braces"),
        (f"declare -ix A\nread A <<<1+1\n{SERVE}", 2, "declared as an integer"),
        (f"exec -c {SERVE}", 1, "exec -c: "),
        (f"{SERVE} &\nexit 1\n{SERVE} -x", 2, "exits here"),
        (
            f"{SERVE} &\n[ $# -eq 1 ] || exit 1\ndocker run -itd $1",
            2,
            "yrnode check --trial reads that with --container",
        ),
    ],
)
def test_what_is_not_known_gets_a_note(read: Read, text: str, line: int, words: str) -> None:
    found = read(text)
    assert any(command.startswith(SERVE) for command in found.commands)
    assert [note for note in found.reported if note.line == line and words in str(note)], found.reported


@pytest.mark.parametrize(
    ("text", "is_reported"),
    [("pkill vllm", False), ("export A=1", True), (f"if [ $# -gt 0 ]; then {SERVE}; fi", True)],
)
def test_a_script_that_starts_nothing_does_not_stop_the_import(read: Read, text: str, is_reported: bool) -> None:
    found = read({"start.sh": SERVE, "other.sh": text})
    assert (found.commands, bool(found.reported)) == ([SERVE], is_reported)
    (note,) = found.reported or found.notes.dropped
    assert str(note).startswith("other.sh: starts neither")


@pytest.mark.parametrize("text", ["PASSWORD='a hush'", "curl -u me:hush http://a", "pkill sshpass -p 'a hush'"])
def test_a_note_has_no_password(read: Read, text: str) -> None:
    found = read(f"{text}\n{SERVE}")
    (note,) = *found.notes.dropped, *found.reported
    assert "***" in note.text
    assert "hush" not in note.text


def test_only_a_part_of_a_word_is_unknown(read: Read) -> None:
    found = read("ip=<IP_ADDRESS>\nrun $ip:1 <your ip> http://<您的节点IP>:1 $(date +'%F %T'):2 $X $4")
    assert found.commands == ["run <IP_ADDRESS>:1 <your ip> http://<您的节点IP>:1 $(date +'%F %T'):2 ${X} $4"]
    assert len(found.processes[0].argv) == 7


def test_a_process_has_the_environment_of_its_line(read: Read) -> None:
    text = "export A=1\nB=2\nexport B C=3\nrun a\nunset A Z\nsource /e.sh\nX=9 run b &\nexport Z=5\ncd /w\nrun c\n"
    one, two, three = read(text).processes
    assert (one.env, one.unset, one.sourced) == ({"A": "1", "B": "2", "C": "3"}, (), ())
    assert (two.env, two.unset, two.sourced) == ({"B": "2", "C": "3", "X": "9"}, ("A", "Z"), ("/e.sh",))
    assert (two.own_variables, two.in_background, two.variable_lines["X"].line) == (("X",), True, 7)
    assert (three.unset, three.directory, three.in_background) == (("A",), "/w", False)


@pytest.mark.parametrize("old", [":$PYTHONPATH", ":${PYTHONPATH:-}", "${PYTHONPATH:+:$PYTHONPATH}"])
def test_a_search_path_keeps_what_the_node_has(read: Read, old: str) -> None:
    (process,) = read(f"PYTHONPATH=/a{old}\n{SERVE}").processes
    assert format_unknown(process.env["PYTHONPATH"]) == "/a:${PYTHONPATH}"


@pytest.mark.parametrize(
    "query",
    [
        "$(hostname -I | awk '{print $1}')",
        "`hostname -I|awk -F \" \" '{print$1}'`",
        "$(hostname -I | cut -d' ' -f1)",
        "$(hostname -i)",
        "$(hostname -I); local_ip=${local_ip%% *}",
        "($(hostname -I))",
        "$(ifconfig eth0 | grep 'inet ' | awk '{print $2}')",
        r"$(ip -4 addr show eth0 | grep -oP '(?<=inet\s)[\d.]+')",
    ],
)
def test_a_folder_is_named_after_the_address_of_its_node(read: Read, query: str) -> None:
    text = f"local_ip={query}\n{SERVE} --host $local_ip"
    found = read({"10.0.0.7/a.sh": text, "other/a.sh": text})
    assert (found.commands, found.reported) == ([f"{SERVE} --host 10.0.0.7", f"{SERVE} --host <address>"], [])
    assert found.processes[1].place_on("10.0.0.8").argv[-1] == "10.0.0.8"


def test_a_called_script_is_found_in_the_folder_of_its_caller_first(read: Read) -> None:
    caller = "source /opt/run/env.sh\nfor r in 0 1; do bash $HOME/rank.sh $((PORT + r)) & done"
    files = {f"10.0.0.{n}/rank.sh": f"vllm serve /m{n} --port $1" for n in (1, 2)}
    found = read({**files, "env.sh": "PORT=80", "10.0.0.1/all.sh": caller, "10.0.0.2/all.sh": caller})
    assert found.commands == [f"vllm serve /m{n} --port {port}" for n in (1, 2) for port in (80, 81)]
    assert [(p.address, p.origin.file) for p in found.processes[1:3]] == [
        (f"10.0.0.{n}", f"10.0.0.{n}/all.sh") for n in (1, 2)
    ]
    assert found.reported == []


def test_a_script_in_the_folder_of_a_node_belongs_to_that_node(read: Read) -> None:
    found = read({"all.sh": "bash 10.0.0.1/a.sh 1", "10.0.0.1/a.sh": f"{SERVE} $1"})
    assert ([process.address for process in found.processes], found.reported) == (["10.0.0.1"], [])
    found = read({"10.0.0.2/all.sh": "bash a.sh 1", "10.0.0.1/a.sh": f"{SERVE} $1"})
    assert [process.address for process in found.processes] == ["10.0.0.2"]
    assert "of another node" in found.reported[0].reason


def test_ssh_runs_a_script_on_another_node(read: Read) -> None:
    caller = 'export A=1\nfor n in 1 2; do ssh -p 22 root@10.0.0.$n "cd /w && bash rank.sh $n" & done'
    found = read({"all.sh": caller, "rank.sh": f"{SERVE} -dpn $1 --host $(hostname -i)"})
    assert found.commands == [f"{SERVE} -dpn {n} --host 10.0.0.{n}" for n in (1, 2)]
    assert [(process.address, process.env) for process in found.processes] == [("10.0.0.1", {}), ("10.0.0.2", {})]


def test_a_template_can_source_a_given_script(read: Read) -> None:
    found = read({"env.sh": "M=/m", "run_dp_template.sh": "source ./env.sh\nvllm serve $M $4", "server.sh": LAUNCH})
    assert (found.commands, found.reported) == ([f"{SERVE} 0", f"{SERVE} 1"], [])


def test_launch_online_dp_runs_its_template_for_each_rank(read: Read) -> None:
    lines = f"export A=1\n{LAUNCH}\n# 10.0.0.2 P\n{LAUNCH} --dp-rank-start=2 --vllm-start-port 80\n"
    found = read({"run_dp_template.sh": TEMPLATE, "server.sh": lines})
    assert found.commands[::3] == [f"{SERVE} 0,1 9000 4 0 10.0.0.1 12345 2", f"{SERVE} 2,3 81 4 3 10.0.0.1 12345 2"]
    assert [process.env for process in found.processes[::2]] == [{"A": "1", "IP": f"10.0.0.{n}"} for n in (1, 2)]
    assert found.reported == []


@pytest.mark.parametrize(
    "command",
    [
        "/venv/bin/vllm serve",
        "python3 -u -m vllm.entrypoints.openai.api_server",
        "env A=1 /venv/bin/python3.11 -m vllm.entrypoints.cli.main serve",
    ],
)
def test_each_way_to_start_a_server_has_its_arguments(read: Read, command: str) -> None:
    assert read(f"{command} --model /m").processes[0].serve_arguments == ("--model", "/m")


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", "\r\n").encode(),
        lambda text: text.replace("\n", "\r").encode(),
        lambda text: text.encode("utf-8-sig"),
        lambda text: text.replace("\n", "\r\n").encode("utf-16"),
        lambda text: text.encode("gbk"),
        lambda text: text.replace(" ", "\xa0").encode(),
        lambda text: f"{text.rstrip()} \\".encode(),
    ],
    ids=["CRLF", "CR", "BOM", "UTF-16", "GBK", "no-break spaces", "last backslash"],
)
def test_a_script_is_read_however_it_is_saved(read: Read, save: Callable[[str], bytes]) -> None:
    found = read(save(f"# 启动脚本\nexport A=1  # 变量\n{SERVE} \\\n  --port 1\n"))
    assert (found.commands, found.processes[0].source.line, found.reported) == ([f"{SERVE} --port 1"], 3, [])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f"\n{SERVE} \\ \n  --port 1", "x.sh:2: a space after the backslash"),
        (f"{SERVE} \\\t\r\n  --port 1\r\n", "x.sh:1: a space after the backslash"),
        (f"{SERVE} \\  # why\n  --port 1", "x.sh:1: a comment after the backslash"),
        (f"\n{SERVE} 'a\nb\n", "x.sh:2: the quote ' is not closed"),
        (f"if true; then\n{SERVE}\n", "x.sh:1: syntax error: if has no fi"),
        (f"{SERVE}\ndone\n", "x.sh:2: syntax error at done"),
        (f"for i in 1\uff1b do\n{SERVE}\ndone", "x.sh:1: column 11 has FULLWIDTH SEMICOLON"),
        (f"cat <<E\n{SERVE}\n  E\n", "x.sh:1: the here-document is not closed"),
        (f"{SERVE} --port <n>\n", "x.sh:1: syntax error: no file after >"),
        (f"[ $# -eq 1 ] || exit 2\n{SERVE}", "x.sh:1: exit 2: the script exits here"),
        (f"{SERVE} --port $1", "x.sh:1: vllm serve with parameters"),
        (LAUNCH, "run_dp_template.sh is missing"),
        (f"select a in 1; do {SERVE}; done", "x.sh:1: select is not supported"),
        (f"case a in\n@(a|b)) {SERVE};; esac", "x.sh:2: patterns such as @(a|b) are not supported"),
        ("echo a", "x.sh: starts neither"),
        ("run\0", "x.sh: not a text file"),
        ("#!/usr/bin/env python3\nprint(1)", "x.sh: not a shell script"),
    ],
)
def test_a_mistake_is_one_line_with_its_cause(read: Read, text: str, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        read(text)
    (line,) = caught.value.lines
    assert message in line


def test_only_regular_files_are_read(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    for file, reason in (
        (tmp_path / "fifo", "regular"),
        (tmp_path / "missing", "No such file"),
        (tmp_path, "direct"),
    ):
        with pytest.raises(UsageError, match=reason):
            ParsedScripts([str(file)])


TOO_MUCH = {
    "size": ("#" * (limits.MAX_FILE_BYTES + 1), "1024 KB"),
    "doubling": ("A=x\n" + "A=$A$A\n" * 40, "a value is longer"),
    "doubling array": ("A=(x)\n" + 'A=("${A[@]}" "${A[@]}")\n' * 40, "commands and words"),
    "range": ("for i in {1..999999999999}; do :; done", "iterations"),
    "seq": ("run $(seq 999999999999)", "iterations"),
    "braces": ("run " + "{a,b}" * 40, "commands and words"),
    "endless": ("while :; do n=$((n+1)); done", "commands and words"),
    "processes": ("for i in {1..999}; do run $i & done", "processes"),
    "recursion": ("f() { f; }; f", "nested"),
    "sources itself": ("source ./x.sh", "nested"),
    "runs itself": ("bash $0", "nested"),
    "eval": ("A='eval $A'; eval $A", "nested"),
    "arithmetic": ("a=a; run $((a))", "nested"),
    "blocks": ("{ " * 200 + "a; " + "}; " * 200, "nested"),
    "expansions": ("${a:-" * 9999, "nested"),
    "tree of calls": ("f() { [ $1 -gt 30 ] || { f $(($1+1)); f $(($1+1)); }; }; f 15", "commands and words"),
}


@pytest.mark.parametrize("name", TOO_MUCH)
def test_a_limit_is_one_line(read: Read, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_STEPS", 50_000)
    monkeypatch.setattr(limits, "MAX_PROCESSES", 100)
    text, problem = TOO_MUCH[name]
    with pytest.raises(limits.ScriptLimitError, match=problem) as caught:
        read(text)
    assert len(caught.value.lines) == 1


FRAGMENTS = [
    *"ab \n\\\"'$(){}[]<>|&;#=*!~`0-/:%@,",
    *("$(", "${", "${A:-", "$((", "))", "[[ ", " ]]", "[ ", " ]", "<<E\n", "E\n", "A=(", "${A[", "=~ ", "..", "() "),
    *("if ", "; then ", "; fi\n", "for a in ", "while ", "; do ", "; done\n", "case ", " in ", ";; esac\n"),
    *("export ", "declare -A ", "local ", "unset ", "read ", "shift ", "set ", "eval ", "printf ", "seq ", "cd "),
    *("break", "return", "exit ", "env ", "bash -c ", "ssh ", "getopts ", "cut -", "tr ", "source ", "run "),
    *("docker run ", "docker exec ", "-e ", "--entrypoint ", "shopt -s ", "-o "),
]


@settings(max_examples=300, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(st.lists(st.sampled_from(FRAGMENTS), max_size=25).map("".join))
def test_any_text_is_read_or_rejected(read: Read, text: str) -> None:
    with contextlib.suppress(UsageError):
        assert read(text).processes
