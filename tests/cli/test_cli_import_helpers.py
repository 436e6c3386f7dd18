"""A script that fails is a note, as long as the others describe a cluster."""

from pathlib import Path

import pytest

SERVE = "export HCCL_IF_IP=192.0.2.1\nvllm serve /m"
NEEDS_ARGUMENT = "[ $# -eq 1 ] || exit 3"
UNCLOSED = "echo 'a"


@pytest.fixture
def run_import(run_main, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(**scripts):
        for name, text in scripts.items():
            Path(f"{name}.sh").write_text(f"{text}\n")
        return run_main("import", *(f"{name}.sh" for name in scripts))

    return run


@pytest.mark.parametrize(
    ("helper", "cause"),
    [
        (f'{NEEDS_ARGUMENT}\ndocker run -d "$1"', "exit 3"),
        ("usage() { exit 2; }\ncase $1 in up) echo up;; *) usage;; esac", "if it needs arguments"),
        (': "${1:?which image}"', ""),
        ("ulimit -n 65536", "ulimit"),
        ("echo 100 > /proc/sys/vm/nr_hugepages", "nr_hugepages"),
        ("bash missing.sh", "missing.sh"),
        ("n=0; while true; do n=$((n + 1)); sleep 5; done", "1000 iterations"),
        (UNCLOSED, "line 1: the quote"),
        ("if true; then docker ps", "syntax error"),
        ('select a in y n; do pkill -f "vllm serve"; done', "select is not supported"),
        ("ls\uff1bls", "FULLWIDTH SEMICOLON"),
    ],
)
def test_a_helper_that_fails_changes_nothing_in_the_file(run_import, helper, cause):
    _, expected, _ = run_import(serve=SERVE)
    code, file, notes = run_import(helper=helper, serve=SERVE)
    (note,) = (line for line in notes.splitlines() if "helper.sh" in line)
    assert (code, file) == (1, expected)
    assert note.startswith("not read: helper.sh")
    assert cause in note


def test_a_called_helper_with_a_syntax_error_is_a_note(run_import):
    code, file, notes = run_import(helper=UNCLOSED, serve=f"bash helper.sh\n{SERVE}")
    assert (code, "model: /m" in file, "not read: helper.sh" in notes) == (1, True, True)


@pytest.mark.parametrize(
    ("scripts", "cause"),
    [
        ({"helper": "exit 1", "etcd": "etcd --name a", "serve": f"{NEEDS_ARGUMENT}\n{SERVE}"}, "serve.sh:1: exit 3"),
        ({"serve": SERVE, "second": f"{SERVE} 'a"}, "second.sh:2: the quote"),
        ({"serve": SERVE, "worker": "dscli start 'a"}, "worker.sh:1: the quote"),
        ({"serve": f"source ./env.sh\n{SERVE}", "env": UNCLOSED}, "env.sh:1: the quote"),
        ({"serve": f"{SERVE} --port $1", "caller": "bash serve.sh '1"}, "caller.sh:1: the quote"),
    ],
)
def test_a_failure_on_which_the_cluster_depends_ends_the_import(run_import, scripts, cause):
    code, file, notes = run_import(**scripts)
    (line,) = notes.splitlines()
    assert (code, file, cause in line) == (2, "", True)
