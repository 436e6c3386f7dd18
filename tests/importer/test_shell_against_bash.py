"""Scripts start the same processes when they are followed as when bash runs them with a stub for `run`."""

# ruff: noqa: E501  one script on each line

import os
import random
import subprocess
from pathlib import Path

import pytest

from tests.support.waiting import scale
from yrnode.importer.model.import_notes import ImportNotes
from yrnode.importer.model.partial_values import format_unknown
from yrnode.importer.shell.processes import list_started_processes

STUB = """#!/bin/sh
printf '%s\\0' "$@" "${E-unset}" "${F-unset}" END >>"$0.calls"
"""
CALLED = 'run called "$#" "$@" "${2:-none}"\nexport E=inner\n[ "${1:-}" = 1 ] && exit 3\nrun end\n'
SOURCED = 'S="from $#"\ngreet() { run greet "$S" "$@"; }\n[ -n "${1:-}" ] && return\nexport F=sourced\n'
Calls = list[tuple[str, ...]]


def run_both(text: str, folder: Path) -> tuple[Calls, Calls, list[object]]:
    """Return the distinct calls of `run` in bash and in the interpreter, and the notes for the operator."""
    files = {"main.sh": f"run first\n{text}", "called.sh": CALLED, "sourced.sh": SOURCED}
    for name, content in {**files, "run": STUB, "run.calls": ""}.items():
        (folder / name).write_text(content)
        (folder / name).chmod(0o755)
    env = {"PATH": f"{folder}:{os.defpath}", "HOME": "${HOME}", "LC_ALL": "C.UTF-8"}
    subprocess.run(
        ["bash", "main.sh"], cwd=folder, env=env, input=b"", capture_output=True, timeout=scale(60), check=False
    )
    records = (folder / "run.calls").read_text().split("\0END\0")[:-1]
    notes = ImportNotes()
    given = [str(folder / name) for name in files if name == "main.sh" or name in text]
    processes = list_started_processes(given, notes)
    followed = [
        tuple(map(format_unknown, (*p.argv[1:], p.env.get("E", "unset"), p.env.get("F", "unset"))))
        for p in processes
        if p.origin.file.endswith("main.sh")
    ]
    reported = [*notes.not_read, *(note for process in processes for note in process.unread_parts)]
    in_bash = [tuple(record.split("\0")) for record in records]
    return list(dict.fromkeys(in_bash)), list(dict.fromkeys(followed)), list(reported)


WORDS = r"""
run a 'b c' "d e" f\ g "" '' 您好 '<x>' a#b # no
X='a  b'; run $X "$X" ${X}c x$X"$X"y
X=' a '; run x${X}y "x"$X""
run ${X:-1} ${X-2} ${Y:=3} $Y "${Z:-a b}" ${Z:-a b} ${Z:-"a b"} "${Z:-'a'}" "${Z:-"a  b"}" "${Z:-}" ${Z:-}
X=; run a${X:-1} b${X-2} c$X ${X:+no} "${X+yes}" "${X:+no}"
run "{\"a\": \"b\"}" '{"a": "$4"}' "\$X \x \\" $ "a$" $'a\tb\x41\'' $"x"
run {a,b}{1..3} x{08..10} {3..1} {0..6..2} {a..c} {a} {a,{b,c}}d "{a,b}" {,x}y {"a":1,"b":2} {a,b
N=3; run {0..$N} {$N,x}
A=(a 'b c' "d"); A+=(e); run ${A[@]} "${A[@]}" "${A[*]}" $A ${#A[@]} ${#A[1]} ${A[-1]} "x${A[@]}y" "${!A[@]}"
A=(); run a "${A[@]}" b "${A[*]}" ${A[@]+"${A[@]}"} "${A[@]:-}"
A=(0 1 2 3 4); i=1; run "${A[@]:1:2}" "${A[@]: -2}" ${A[i+1]} ${A[$i]} ${A[$((i*3))]} "${A[@]/#/x}" "${A[@]/%/y}"
A[5]=x; A[2]=y; A+=(z); unset 'A[5]'; A[2]+=w; run "${A[@]}" "${!A[@]}"
declare -A M=([p]=1 ["d x"]=2); M[e]=3; M=4; k=p; run $M ${M[$k]} "${M[d x]}" ${M[e]} ${#M[@]} ${M[no]:-none}
P=/a/b.c/d.tar.gz; run ${P##*/} ${P#*/} ${P%.*} ${P%%.*} ${P/./-} ${P//./-} ${P//[a-c]} ${P:3} ${P:1:3} ${P: -2} ${#P}
X=aBc; run ${X^^} ${X,,} ${X^} ${X%"c"} ${X:0:-1}; N=X; run ${!N}
X=1,2,,3; IFS=,; run $X; A=($X); run "${A[*]}"; unset IFS; run $X ${X//,/ }
IFS=, read -ra A <<< "0,1, 2"; run "${A[@]}"; read a b <<< " x y  z "; run "$a" "$b"; IFS=: read -r h p <<< a:1; run $h $p
run $((1+2*3)) $((7/-2)) $((-7%3)) $((2**3**2)) $((1<<4|1)) $((1?2:3)) $((0x10+010+10#08)) $((!0&&2>1)) $[1+1]
i=1; run $((i++)) $((++i)) $((i+=2)) $((i>1 || i++)) $i; let 'i*=2' j=3; ((k = i + j)); run $k; n=$((n+1)); run $n
declare -i n=2+3; n+=1; run $n $(expr $n \* 2)
run $(seq 3) $(seq -s, 2 4) "$(seq -s ' ' 0 2 5)" $(seq -w 8 10) $(seq 3 1) $(seq 3 -1 2) `seq 2`
run $(echo a.b.c | cut -d. -f2-) $(echo "a b" | awk '{print $2}') $(seq 3 | paste -sd, -) $(seq 3 | tr '\n' , | sed 's/,$//')
run $(seq 5 | head -n 2 | tail -1) $(echo a,b | tr , ' ' | wc -w) $(dirname /a/b/) $(basename /a/b.sh .sh) $(echo A | tr A-Z a-z)
run "$(printf '%s,' 1 2)" $(printf '%03d-%s' 7 x) "$(echo -n a; echo -e 'b\tc')"; printf -v X %s:%d a 1; run $X
X=~/a; Y=b:~/c; run $X $Y ~/b "~/c" a~
export E=1; F=2 run a; run b; F=3; run c; export F; run d; unset E; run e; export -n F; run f
E=1; export E=2 F=$E; run a; declare -x E="x y"; run b; export "F=1 2"; run c; E+=z run d
set -a; E=1; set +a; F=2; run a
set -eo allexport; E=1; set +o allexport; F=2; run a; bash -ac 'F=3; run b'; bash -o allexport -c -- 'F=4; run c'
X=b:~; run $X ${Y:-~} $(echo ~) a=~/b --a=~/b ~"a" [1,2]; env E=~/c run a; X=abc; run ${X/a/"&"}
a-b() { echo log >&2; echo 1; }; export -f a-b; run $(a-b) $(a-b 2>/dev/null) x$(a-b >/dev/null 2>&1) $(bash -c a-b)
export E=1; env -u E F=2 run a; nohup env F=3 run b >/dev/null 2>&1; (exec run c; run never); command run d; time run e
run a >/dev/null b 2>&1 c; run d | cat; run e </dev/null; run f & wait
""".strip().splitlines()
CONTROL = r"""
for i in 0 1; do for j in a b; do run $i$j; done; done; for ((i=0; i<5; i+=2)); do run c$i; done
i=0; while [ $i -lt 3 ]; do run $i; i=$((i+1)); done; until ((i == 0)); do run u$((i--)); done
for i in {1..4}; do [ $i = 2 ] && continue; [ $i -ge 4 ] && break; run $i; done; run $i
for i in 1 2; do for j in 1 2; do run $i$j; continue 2; done; done; while :; do for j in 1; do break 2; done; done; run z
seq 2 | while read n; do run $n; X=1; done; run ${X:-none}; while read n; do X=$n; done < <(seq 3); run $X
mapfile -t A < <(printf '%s\n' 'a b' c); run "${A[@]}"
f() { local E=$1; shift; run "$E" "$#" "$@" "$*"; return 3; }; export E=0; f a 'b c' d; run $? $E; f x || run failed
function g { X=2; local Y; Y=3; h; }; h() { run $X $Y; }; Y=1; g; run $X $Y; E=1 h; h
count() { [ $1 -le 0 ] && return; run $1; count $(($1 - 1)); }; count 3; d() { echo "$1,$1"; }; run $(d 4)
R=p; if [ "$R" == d ]; then run d; elif [[ $R = p* && ! -z $R ]]; then run p; else run other; fi
for x in ab c 5 '*'; do case $x in a*|z) run 1$x;; [0-9]) run 2;; "*") run 3;; (*) run 4$x; esac; done
[ a != b -a 1 -lt 2 ] && run a; [ ! -n "" ] && run b; test 1 -eq 2 || run c; [ x -eq 1 ] || run d; ! [ "" ] && run e
[[ 10.0.0.7 =~ ^([0-9]+)\.(.*)\.([0-9]+)$ ]] && run ${BASH_REMATCH[3]}; [[ a == "a*" || (b < c && 1+1 -eq 2) ]] && run x
true && false || run a; false && run b; false || { run c; run d; }; (X=1; exit 2); run $? ${X:-none}
set -- a 'b c' d; for x; do run "$x"; done; run "${@:2}" ${#@} "${@: -1}"; shift 2; run "$@"
set -- --port 1 -x; while [[ $# -gt 0 ]]; do case $1 in --port) P=$2; shift 2;; *) shift;; esac; done; run $P
set -- -p 1 -v -m2 x; while getopts p:vm: o; do run $o ${OPTARG:-}; done; shift $((OPTIND-1)); run "$@"
C="run a 'b c'"; $C; eval "$C"; eval "V$((1+1))=3"; run $V2; bash -c 'run "$1" ${C:-none}' _ x; echo 'run piped' | bash
export E=1; F=2; bash ./called.sh 1 'a b'; run $? $E; ./called.sh; F=3 sh called.sh 2
source ./sourced.sh x; greet a; . ./sourced.sh; greet b
cd "$(dirname "$0")"; D=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd); source "$D/sourced.sh"; bash $D/called.sh 2
f() { run "$@"; }; export -f f; bash -c 'f a'; run b; exit; run never
""".strip().splitlines()
LINES = [
    'run "a\\\nb" a\\\nb --a \\\n  --b=1 \\\n  # the end\n',
    "run a \\\n",
    'A=(\n  --a 1  # one\n  --b\n)\nrun "${A[@]}" &&\n  run b |\n  cat\n',
    'P=1\nJ=$(cat <<EOF\n{"p": $P, "q": "\\$"}\nEOF\n)\nrun "$J"\n',
    "while read -r a b; do run $b $a; done <<-'E'\n\t1 $x\n\t2 y\n\tE\nrun end",
    "for i in 1 2\ndo\n  # a comment\n  if ((i > 1))\n  then\n    run $i\n  fi\ndone\nf()\n{\n  run f\n}\nf\n",
    "case a in\n  # a comment\n  b) ;;\n  a)\n    run $(case 1 in 1) echo x;; esac)\n    ;;\nesac\n",
]


@pytest.mark.parametrize("text", [*WORDS, *CONTROL, *LINES])
def test_a_script_starts_what_bash_starts(text: str, tmp_path: Path) -> None:
    in_bash, followed, reported = run_both(text, tmp_path)
    assert len(in_bash) > 1
    assert (followed, reported) == (in_bash, [])


class RandomScript:
    """Builds scripts that end, from the constructs that the interpreter follows."""

    def __init__(self, seed: int, unknown_conditions: bool = False) -> None:
        self.random = random.Random(seed)
        self.unknown_conditions = unknown_conditions

    def pick(self, *choices: str) -> str:
        return self.random.choice(choices)

    def number(self, depth: int = 2) -> str:
        if not depth or self.random.random() < 0.4:
            return self.pick("0", "1", "2", "7", "n", "$n", "i", "${#L[@]}")
        return f"({self.number(depth - 1)} {self.pick(*'+-*<&', '==', '||')} {self.number(depth - 1)})"

    def piece(self) -> str:
        name = self.pick(*"ABEF")
        value = self.pick(
            *(f"${{{name}{rest}}}" for rest in ("", "", ":-d e", ":+$B", "#*,", "%%[ab]*", "//a/ ", ":1:2")),
            *("${L[@]}", "${L[*]}", "${L[n % 2]}", "${L[@]:1}", "$@", "$*", "${1:-p}", "$i", "$#"),
            *(f"$(({self.number()}))", "$(seq -s, 0 $((n % 3)))", "$(echo $A x)"),
        )
        return self.pick(value, value, f'"{value}"', f'"{value} b"', "a", "b,", "'a  b'", '""', "\\ x", "{a,b}", "-")

    def word(self) -> str:
        return "".join(self.piece() for _ in range(self.random.randint(1, 3)))

    def condition(self) -> str:
        if self.unknown_conditions and self.random.random() < 0.4:
            return self.pick("[ -d / ]", "[ -d /missing ]", "grep -q x /dev/null", '[ "$(uname)" = Linux ]')
        return self.pick(
            f"(({self.number()}))",
            f"[ $n -lt {self.pick(*'123')} ]",
            '[ -z "$A" ]',
            "[[ $B == *a* ]]",
            '! [ "$A" = "$B" ]',
        )

    def block(self, depth: int, in_loop: bool = False) -> str:
        return "\n".join(self.statement(depth, in_loop) for _ in range(self.random.randint(1, 3)))

    def statement(self, depth: int, in_loop: bool) -> str:
        name = self.pick(*"ABEF")
        if not depth or self.random.random() < 0.55:
            return self.pick(
                *(
                    f"run {self.word()} {self.word()}",
                    f"{name}={self.pick('a', '$n', '$A')} run {self.word()}",
                    "run $n",
                ),
                *(f"{name}={self.pick('$A,$n', '', 'b$i')}", f"export {name}", f"{name}+=a", f"export {name}=$n"),
                *(f"n=$(({self.number()} % 5))", f"L=({self.word()} a)", "L+=($n)", f"bash called.sh {self.word()}"),
                f"{self.condition()} && {self.pick('break', 'continue')}" if in_loop else "shift",
            )
        inner, body = self.block(depth - 1, in_loop), self.block(depth - 1, in_loop=True)
        own = self.block(depth - 1)
        return self.pick(
            f"if {self.condition()}; then\n{inner}\nelse\n{own}\nfi",
            f"{self.condition()} {self.pick('&&', '||')} {{\n{inner}\n}}",
            f"for i in {self.pick('0 1', '{1..2}', '$(seq 0 $((n % 2)))')}; do\n{body}\ndone",
            f"w{depth}=0\nwhile ((w{depth}++ < 2)); do\n{body}\ndone",
            f"case $n in\n0|2) {inner}\n;;\n*) {own}\n;;\nesac",
            f"f{depth}() {{\nlocal {name}=$n\n{self.condition()} && return\n{own}\n}}\nf{depth} {self.word()}",
            f"(\n{own}\n)",
        )

    def build(self) -> str:
        return "A='a b'; B=b,a; E=; F=f; n=1; i=0; L=(x 'y z')\n" + "\n".join(self.block(3) for _ in range(3)) + "\n:"


SEEDS = range(int(os.environ.get("YRNODE_SHELL_SEEDS", "60")))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_random_script_starts_what_bash_starts(seed: int, tmp_path: Path) -> None:
    text = RandomScript(seed).build()
    in_bash, followed, reported = run_both(text, tmp_path)
    assert (followed, reported) == (in_bash, []), text


@pytest.mark.parametrize("seed", SEEDS)
def test_a_condition_that_is_not_known_changes_no_process_without_a_note(seed: int, tmp_path: Path) -> None:
    text = RandomScript(seed, unknown_conditions=True).build()
    in_bash, followed, reported = run_both(text, tmp_path)
    assert reported or followed == in_bash, text
