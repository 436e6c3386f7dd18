"""Every command of the READMEs, the tutorials and the first guides is parsed, and those that can run here are run."""

import contextlib
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.packaging.test_containers import words as read_dockerfile
from tests.support.checkout import copy_checkout
from tests.support.etcd import ETCD
from tests.support.node import BIN
from tests.support.pages import ROOT
from tests.support.waiting import scale, wait_until
from yrnode.cli.main import create_parser
from yrnode.programs.base.spec.environment import filter_environment

HOST_PAGES = (
    "README.md",
    *(f"docs/tutorials/{name}.md" for name in ("demo", "real-model", "trial", "first-machine")),
    "docs/guides/deploy.md",
)
CONTAINERS = "docs/guides/install.md"
_CODE = re.compile(r"```(\w*)\n(.*?)```|`([^`\n]+)`", re.DOTALL)


def list_commands(page, *, blocks_only=False):
    """The lines of shell blocks with the alternatives in their comments, and the commands in the text."""
    commands = []
    for language, block, inline in _CODE.findall((ROOT / page).read_text("utf-8")):
        if language == "bash":
            for line in block.replace("\\\n", " ").strip().splitlines():
                command, _, comment = line.partition(" # ")
                commands += [command.strip(), *re.findall(r"^(?:or: |或\W)(.*)", comment)]
        elif not blocks_only and re.match("(yrnode|make|docker|systemctl) ", inline):
            commands.append(inline)
    return commands


def split_docker_command(words):
    """The options, which have the form `--name=value`, the image or container, and the words after it."""
    position = next(n for n, word in enumerate(words) if n > 1 and not word.startswith(("-", "$")))
    return dict(word.partition("=")[::2] for word in words[2:position]), words[position], words[position + 1 :]


def check_command(words):
    match words:
        case ["docker", "run", _, _, *_]:
            options, _, arguments = split_docker_command(words)
            entry_point = [options["--entrypoint"]] if "--entrypoint" in options else read_dockerfile("ENTRYPOINT")
            started = [Path(entry_point[0]).name, *entry_point[1:], *(arguments or read_dockerfile("CMD"))]
            assert started[:2] == ["yrnode", "run"]
            assert create_parser("run").parse_args(started[2:]).init
        case ["docker", "exec", *_]:
            check_command(split_docker_command(words)[2])
        case ["docker", "build", *_]:
            dockerfile = (ROOT / split_docker_command(words)[0]["--file"]).read_text()
            given = {word.split("=")[1] for word in words if word.startswith("--build-arg=")}
            assert given == set(re.findall(r"^ARG (\w+)$", dockerfile, re.MULTILINE))
        case ["make", target, *_]:
            assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(), re.MULTILINE)
        case ["systemctl", *_, unit] if unit != "daemon-reload":
            assert [*ROOT.glob(f"systemd/{unit}.service"), *ROOT.glob(f"packaging/*/{unit}.service")]
        # Without arguments, the text may only name the command.
        case ["yrnode", name, first, *others]:
            create_parser(name).parse_args([first, *others])


@pytest.mark.parametrize("page", [*HOST_PAGES, CONTAINERS])
def test_the_real_parser_accepts_every_command(page):
    commands = list_commands(page)
    assert commands
    for command in commands:
        assert "…" not in command
        for part in command.partition(" > ")[0].split("&&"):
            check_command(shlex.split(part))


def test_the_deployment_guide_begins_with_the_commands_that_test_first_day_runs():
    commands = list_commands("docs/guides/deploy.md", blocks_only=True)[:4]
    assert [command.split()[1] for command in commands] == ["init", "deploy", "status", "verify"]


def test_a_command_that_repeats_the_entry_point_is_detected():
    with pytest.raises((SystemExit, Exception), match=r"2|unrecognized"):
        check_command(["docker", "run", "--net=host", "yrnode:1", "yrnode", "run", "--init"])


@pytest.mark.parametrize("page", ["README.md", "README.zh-CN.md"])
def test_the_first_screen_has_both_commands_and_the_limit(page):
    first_screen = "\n".join((ROOT / page).read_text("utf-8").splitlines()[:24])
    assert [part for part in ("make demo", "make test", "not-verified.md") if part not in first_screen] == []


@pytest.mark.parametrize("page", ["README.md", "README.zh-CN.md"])
def test_the_first_two_screens_have_the_path_for_one_machine(page):
    screens = "\n".join((ROOT / page).read_text("utf-8").splitlines()[:48])
    parts = ("```yaml", "systemctl start yrnode", ":8470/health", ":8470/metrics")
    assert [part for part in parts if part not in screens] == []


def test_ranks_inherit_the_variables_of_an_image_that_the_page_names():
    inherited, others = re.search(
        r"ranks inherit (.*?)but(.*?):", (ROOT / CONTAINERS).read_text(), re.DOTALL
    ).groups()
    names = [re.findall(r"`(\w+)\*?`", part) for part in (inherited, others)]
    assert list(filter_environment(dict.fromkeys(names[0] + names[1], ""), engine=True)) == names[0]


SET_UP = """
set -e
mount -t tmpfs layers layers
for top in /etc /opt /usr/bin /var/lib /var/log /tmp; do
    mkdir -p layers$top/upper layers$top/work
    mount -t overlay -o lowerdir=$top,upperdir=$PWD/layers$top/upper,workdir=$PWD/layers$top/work overlay $top
done
mount -t tmpfs run /run
mount -t tmpfs shm /dev/shm
rm -rf /etc/yrnode /opt/yrnode /usr/bin/yrnode /var/lib/yrnode /var/log/yrnode
ip link set lo up
ip link add eth0 type veth peer name switch
ip address add 10.0.0.1/24 dev eth0
ip link set eth0 up
ip link set switch up
echo ready
# As the first process of the namespace, the shell reaps orphans, and ends everything when it ends.
cat
"""


class Machine:
    """Private mounts, network and processes, with etcd, the datasystem and the fake vLLM, and without yrnode."""

    def __init__(self, directory):
        self.directory = directory
        self.checkout = copy_checkout(directory / "source")
        programs = directory / "programs"
        for name in ("layers", "programs", "model"):
            (directory / name).mkdir()
        for name in ("config.json", "tokenizer.json", "model.safetensors"):
            (directory / "model" / name).write_text('{"model_type": "glm"}')
        for name, target in {"etcd": ETCD, "dscli": BIN / "dscli", "python3": sys.executable}.items():
            (programs / name).symlink_to(Path(target).resolve())
        (programs / "vllm").write_text(f'#!/bin/sh\nexec {sys.executable} -m yrnode.fake_vllm "$@"\n')
        (programs / "vllm").chmod(0o755)
        self._env = {"PATH": f"{programs}:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": str(directory), "LANG": "C.UTF-8"}
        self._env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(BIN.parent / "wheels")}
        # The wheels are for this Python.
        self._env["PYTHON"] = "python3"
        # The tutorial takes the newest demo there, and /tmp has those of other tests.
        self._env["TMPDIR"] = "/run"
        argv = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", SET_UP]
        self._holder = subprocess.Popen(argv, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout.readline() == b"ready\n"
        (self._first,) = psutil.Process(self._holder.pid).children()
        self._started = []
        self.failures = {}

    def start(self, command):
        """In a terminal at which the operator confirms. Returns the process and its output file."""
        output = self.directory / f"output-{len(self._started)}"
        keyboard, terminal = pty.openpty()
        os.write(keyboard, b"y\n" * 5)
        # Tests that run in the background of a shell inherit that Ctrl-C is ignored.
        inside = [
            "env",
            "--default-signal=INT",
            "nsenter",
            f"--target={self._first.pid}",
            "--mount",
            "--net",
            "--pid",
        ]
        script = f"cd {shlex.quote(str(self.checkout))} && {command}"
        with open(output, "wb") as file:
            options = {"stdin": terminal, "stdout": file, "stderr": file}
            process = subprocess.Popen(
                [*inside, "sh", "-c", script], env=self._env, start_new_session=True, **options
            )
        os.close(terminal)
        self._started.append((process, keyboard))
        return process, output

    def run(self, command):
        process, output = self.start(command)
        if process.wait(scale(300)) != 0:
            self.failures[command] = output.read_text()[-1500:]

    def interrupt(self, process):
        """Press Ctrl-C, and wait until nothing of the command is left."""
        processes = psutil.Process(process.pid).children(recursive=True)
        os.killpg(process.pid, signal.SIGINT)
        process.wait(scale(120))
        assert not psutil.wait_procs(processes, 120)[1]

    def close(self):
        self._holder.communicate(timeout=scale(60))
        for process, keyboard in self._started:
            process.wait(scale(60))
            os.close(keyboard)


def wait_for_command(condition, output):
    wait_until(condition, 300, lambda: output.read_text()[-3000:], pause_s=1)


@pytest.fixture
def machine(tmp_path):
    if os.geteuid() != 0 or not (BIN.parent / "wheels").exists():
        pytest.skip("needs root, and the wheels that make test-all downloads")
    with contextlib.closing(Machine(tmp_path)) as created:
        yield created


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_tutorial_of_the_demo(machine):
    start, *others = list_commands("docs/tutorials/demo.md", blocks_only=True)
    demo, output = machine.start(start)
    wait_for_command(lambda: "in a browser" in output.read_text() or demo.poll() is not None, output)
    machine.run(" && ".join([*others, "yrnode config diff | grep max-num-seqs"]))
    assert (machine.failures, demo.poll()) == ({}, None)
    machine.interrupt(demo)
