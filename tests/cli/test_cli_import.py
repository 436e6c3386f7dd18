"""`yrnode import` prints the cluster file to stdout and the notes to stderr."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import scale

SCRIPTS = Path(__file__).parents[1] / "importer/scripts"
ONE_NODE = sorted(map(str, (SCRIPTS / "a3").glob("*.sh")))


def list_kinds(err: str) -> list[str]:
    return list(dict.fromkeys(line.partition(":")[0] for line in err.splitlines()))


def test_a_complete_import_exits_with_0_and_passes_the_check(run_main, tmp_path: Path) -> None:
    code, out, err = run_main("import", *ONE_NODE)
    assert code == 0
    assert list_kinds(err) == ["next", "dropped", "compared"]
    assert ("tls" in out, ": yrnode check\n" in err) == (False, True)
    assert "compared: 3 processes of the scripts with the rendered file; all differences are intended" in err
    file = tmp_path / "cluster.yaml"
    file.write_text(out)
    assert run_main("check", "--config", file)[0] == 0


def test_several_nodes_lead_to_certificates_and_three_members(run_main) -> None:
    code, out, err = run_main("import", *sorted((SCRIPTS / "pd").rglob("*.sh")))
    assert (code, "  nodes: [p0, p1, p2] " in out, "  tls: /etc/yrnode/certs " in out) == (0, True, True)
    script, members, container, trial, switch, certificates, check = err.splitlines()[:7]
    assert script == "next: put load_balance_proxy_server_example.py beside the cluster file"
    assert (": yrnode check --all --trial " in trial, ": yrnode deploy " in switch) == (True, True)
    assert ("add the deploy section" in container, container.endswith(" --container NAME")) == (True, True)
    assert members.startswith("next: install etcd on p0, p1, p2; with several members, avoid etcd 3.5.0")
    assert (certificates.endswith(": yrnode certs --shared"), check.endswith(": yrnode check")) == (True, True)


def test_an_incomplete_import_exits_with_1(run_main, tmp_path: Path) -> None:
    script = tmp_path / "x.sh"
    script.write_text("ulimit -l unlimited\nvllm serve /m --port 1\n")
    code, out, err = run_main("import", script)
    assert code == 1
    assert out.startswith("cluster: vllm\n")
    assert f"not read: {script}:1: ulimit -l unlimited: " in err
    assert f"unresolved: {script}:2: nodes.n0.address: " in err


def test_an_untested_connector_gives_one_warning_and_no_other_exit_code(run_main, tmp_path: Path) -> None:
    for script in map(Path, ONE_NODE):
        (tmp_path / script.name).write_text(
            script.read_text().replace('"backend"', '"use_layerwise": true, "backend"')
        )
    scripts = sorted(tmp_path.glob("*.sh"))
    code, _, err = run_main("import", *scripts)
    warning = "not tested, so responses may be wrong: the yuanrong store with use_layerwise; remove use_layerwise"
    assert (code, [line for line in err.splitlines() if "not tested" in line]) == (0, [f"warning: {warning}"])
    assert json.loads(run_main("import", *scripts, "-o", "json")[1])["warnings"] == [warning]


def test_json_output(run_main, tmp_path: Path) -> None:
    script = tmp_path / "x.sh"
    script.write_text("sleep 1\nsource ./more.sh\nvllm serve /m --port 1\n")
    code, out, _ = run_main("import", script, "-o", "json")
    found = json.loads(out)
    assert (code, found.keys()) == (
        1,
        {"file", "not_read", "dropped", "unresolved", "read", "warnings", "next", "compared", "intended"},
    )
    assert (found["compared"], found["read"]) == (1, [])
    assert "vLLM: --shutdown-timeout" in [difference["text"] for difference in found["intended"]]
    assert found["file"].startswith("cluster: vllm\n")
    (note,) = found["not_read"]
    assert note.pop("reason")
    assert note == {"file": str(script), "line": 2, "text": "source ./more.sh"}
    assert [note["text"] for note in found["dropped"]] == ["sleep 1"]
    assert {note["line"] for note in found["unresolved"]} == {3}


@pytest.mark.parametrize("args", [[], ["/nowhere/x.sh"], [SCRIPTS], [__file__], ["--deployment", "x", *ONE_NODE]])
def test_a_wrong_argument_is_one_line_and_exits_with_2(run_main, args: list[object]) -> None:
    code, out, err = run_main("import", *args)
    assert (code, out) == (2, "")
    assert len(err.splitlines()) == 1


@pytest.mark.parametrize(
    ("commands", "problem"),
    [
        ("vllm serve /m -tp 2048", "groups.serve.tensor_parallel: a rank would have more than 1,024 NPUs"),
        (f"vllm serve /m --seed {'1' * 301}", "a number has more than 300 digits"),
        (f"X={'x' * 600_000}\nA=$X B=$X vllm serve /m", "the file has more than 1 MB"),
    ],
    ids=["NPUs", "digits", "bytes"],
)
def test_a_result_above_a_limit_is_one_line_and_exits_with_2(
    run_main, tmp_path: Path, commands: str, problem: str
) -> None:
    script = tmp_path / "serve.sh"
    script.write_text(commands)
    code, out, err = run_main("import", script)
    assert (code, out) == (2, "")
    [line] = err.splitlines()
    assert f"the cluster file for these scripts would exceed a limit: {problem}" in line


def test_deploy_env_with_two_deployments(run_main) -> None:
    file = SCRIPTS / "cli/deploy_env.sh"
    code, out, err = run_main("import", file)
    assert code == 1
    assert "cluster: qwen-pd" in out
    assert "--deployment merged" in err
    code, out, _ = run_main("import", file, "--deployment", "merged")
    assert (code, out.splitlines()[0]) == (0, "cluster: qwen")


@pytest.mark.parametrize(
    "line",
    [
        'curl -H "Authorization: Bearer {}" http://192.0.2.1',
        "PGPASSWORD={} psql",
        "client --token={}",
        'client --settings \'{{"api_key": "{}"}}\'',
        "git clone https://me:{}@192.0.2.1/x",
        "server --api-key other {}",
    ],
)
def test_no_note_has_a_secret(run_main, tmp_path: Path, line: str) -> None:
    script = tmp_path / "x.sh"
    script.write_text(f"{line.format('hush-1234-hush')}\nvllm serve /m\n")
    _, out, err = run_main("import", script, "-o", "json")
    notes = err + json.dumps(json.loads(out) | {"file": ""})
    assert ("***" in err, "hush" in notes) == (True, False)


def test_other_commands_do_not_load_the_importer() -> None:
    code = "import sys; from yrnode.cli.main import main; main(['check', '--schema'])"
    code += "; print('yrnode.importer' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=scale(60), check=True)
    assert done.stdout.splitlines()[-1] == "False"


def test_notes_of_differently_named_scripts_have_their_own_lines(tmp_path: Path, run_main) -> None:
    for name, text in {"serve.sh": "vllm serve /m", "probe.sh": "exit 1", "start-container.sh": "exit 1"}.items():
        (tmp_path / name).write_text(text)
    err = run_main("import", *tmp_path.glob("*.sh"))[2]
    assert ("probe.sh:1: exit 1" in err, "start-container.sh:1: exit 1" in err) == (True, True)


def test_what_needs_the_operator_is_first_and_repeated_notes_are_one_line(tmp_path: Path, run_main) -> None:
    scripts = [tmp_path / f"n{number}/run.sh" for number in range(3)]
    for number, script in enumerate(scripts):
        script.parent.mkdir()
        script.write_text(f"sleep {number}\nulimit -l unlimited\nvllm serve /models/m --port {8000 + number}\n")
    err = run_main("import", *scripts)[2]
    lines = err.splitlines()
    assert list_kinds(err) == ["unresolved", "not read", "next", "dropped", "compared"]
    assert (err.count("ulimit"), err.count("replace the example address")) == (1, 1)
    reason = "yrnode checks that each component works, and repeats the checks"
    assert f"dropped: {scripts[0]}:1: sleep 0; sleep 1; sleep 2: {reason} (and 2 more lines)" in lines
