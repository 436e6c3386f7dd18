"""keepalived's files with unusual names, the check of the installed program, and whose advertisements count."""

import contextlib
import socket
import subprocess

import pytest

from tests.config.stored_text import parse_stored
from tests.support import netns
from tests.support.several_routers import ADDRESS, find_programs
from tests.support.waiting import wait_until
from yrnode.config.load import parse_cluster_file
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.base.spec.host import Host
from yrnode.programs.router import address_files, keepalived_spec
from yrnode.programs.router.preflight_keepalived import check_keepalived

FILE = """
cluster: c
nodes: {n0: {address: 10.77.0.1, nic: lo}, n1: {address: 10.77.0.2}}
groups: {g: {model: m, ranks: {n0: 1}}}
router: {kind: vllm-router, nodes: [n0, n1], address: 10.77.0.100}
"""


def check(create_host, text):
    [found] = check_keepalived(PreflightContext(create_host(text), ()))
    return found.severity.value, found.message


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [
        ("cluster: c", "cluster: c\nrun_dir: '/run/a\"b'", "run_dir"),
        ("nic: lo", "run_dir: '/run/${_PWD}'", "nodes.n0.run_dir"),
        ("nic: lo", "nic: 'e\"0'", "nodes.n0.nic"),
        ("nic: lo", "nic: 'e*'", "nodes.n0.nic"),
    ],
)
def test_a_name_that_the_files_cannot_express_is_reported_with_its_key(tmp_path, old, new, key):
    content = FILE.replace(old, new).encode()
    with pytest.raises(UsageError, match=f"{key}: it has"):
        parse_cluster_file(content, "file", tmp_path)

    stored = parse_stored(content.decode(), base=tmp_path).cluster
    host = Host(stored, "n0", {}, {}, stored.nodes["n0"].nic)
    [found] = check_keepalived(PreflightContext(host, ()))
    assert (found.severity.value, found.message.partition(": ")[0]) == ("blocker", key)
    [spec] = keepalived_spec.build_specs(host)
    done = subprocess.run(spec.argv, capture_output=True, text=True, check=False)
    assert (spec.files, done.returncode, done.stderr.strip()) == ({}, 1, found.message)


@pytest.mark.parametrize(
    ("log", "severity", "text"),
    [
        ("(Line 11) Unknown keyword 'track_file'", "blocker", "does not know the keyword track_file"),
        ("no such interface", "not here", "not tested, because its --config-test failed: no such interface"),
    ],
)
def test_the_installed_program_tests_the_configuration(create_host, tmp_path, log, severity, text):
    program = tmp_path / "keepalived"
    program.write_text(f'echo "{log}" > "${{1#*=}}"; exit 5')
    found = check(create_host, f"{FILE}bin: {{keepalived: [/bin/sh, {program}], nft: /bin/true}}")
    assert (found[0], text in found[1]) == (severity, True)


@pytest.mark.parametrize(
    ("script", "severities"),
    [
        ("kill -SEGV $$", ["good", "warning"]),
        ("echo 'Error: syntax error, unexpected dynamic' >&2; exit 1", ["good", "warning"]),
        ("echo 'Operation not permitted' >&2; exit 1", ["good"]),
    ],
)
def test_the_installed_nft_checks_the_rules(create_host, tmp_path, script, severities):
    (program := tmp_path / "nft").write_text(f"ulimit -c 0; {script}")
    host = create_host(f"{FILE}bin: {{keepalived: /bin/true, nft: [/bin/sh, {program}]}}")
    assert [found.severity.value for found in check_keepalived(PreflightContext(host, ()))] == severities


def test_the_sets_are_declared_first_for_nft_0_9_8(create_host):
    before, after = address_files.format_rules(keepalived_spec.build_settings(create_host(FILE))).split("flush")
    assert (" set " in before, " set " in after) == (True, False)


@pytest.mark.long
def test_the_real_program_reads_unusual_paths_and_ignores_a_former_node(create_host, tmp_path):
    netns.require_namespaces()
    programs = find_programs()
    text = FILE.replace("nic: lo", "nic: eth0").replace("10.77.0.2}", "10.77.0.2, nic: eth0}") + f"bin: {programs}\n"

    def holds(node):
        with switch.nodes[node].entered(), socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind((ADDRESS, 0))
            return True

    def start(node, text):
        run_dir = str(tmp_path / node / "li's a\\b #[x]{y}").replace("'", "''")
        host = create_host(f"{text}run_dir: '{run_dir}'\n", node)
        [spec] = keepalived_spec.build_specs(host)
        [directory] = spec.created_dirs
        directory.mkdir(parents=True)
        for path, content in {**spec.files, directory / address_files.WITHDRAWN_FILE: "0\n"}.items():
            path.write_text(content)
        with switch.nodes[node].entered(), (tmp_path / f"{node}.log").open("w") as log:
            assert [found.severity.value for found in check_keepalived(PreflightContext(host, ()))] == ["good"]
            stack.enter_context(socket.create_server((host.address, 8000)))
            process = stack.enter_context(subprocess.Popen(spec.argv, stderr=log, start_new_session=True))
        stack.callback(process.terminate)
        wait_until(lambda: holds(node))
        return directory

    with contextlib.ExitStack() as stack:
        switch = stack.enter_context(contextlib.closing(netns.Switch(["n0", "n1"])))
        directory = start("n1", text.replace("10.77.0.1,", "10.77.0.9,"))
        start("n0", text)
        wait_until(lambda: "10.77.0.1 not a unicast peer" in (tmp_path / "n1.log").read_text())
        assert holds("n1")
        (directory / address_files.WITHDRAWN_FILE).write_text("1\n")
        wait_until(lambda: not holds("n1"))
