"""Real coding agents with the settings of the manual, each in an empty environment and a new HOME."""

import contextlib
import os
import re
import shutil
import signal
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path

from tests.support.pages import ROOT, read_code_block
from tests.support.waiting import scale
from tests.tools.ascend_lab.ascend_lab import agent_script

GUIDE = ROOT / "docs/guides/clients.md"
PROGRAMS = ROOT / ".venv/agents/node_modules/.bin"
MODEL = "glm"
MAX_MODEL_LEN = 131072
"""The manual's settings are for this model and length."""
API_KEY = "made-up-key"
_CONTEXT_SETTING = re.compile(r"^.*\b(131072|99072)\b.*\n", re.MULTILINE)


@dataclass(frozen=True)
class AgentRecipe:
    heading: str
    batch_argument: str
    """Makes the agent do one task without a terminal."""
    settings_file: str = ""


RECIPES = {
    "claude": AgentRecipe("Claude Code", "-p"),
    "codex": AgentRecipe("Codex", "exec", ".codex/config.toml"),
    "opencode": AgentRecipe("opencode", "run", ".config/opencode/opencode.json"),
}


@dataclass(frozen=True)
class AgentEndpoint:
    url: str
    ca: Path


class CodingAgent:
    """Works on one task of `agent_script`, which is named after `home`."""

    def __init__(self, program, endpoint: AgentEndpoint, home: Path, *, files=0, words=5, sets_context=True):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "an agent must not reach a network"
        self.name = home.name
        self._recipe = RECIPES[program]
        self._endpoint = endpoint
        self._home = home
        self._sets_context = sets_context
        self._expected = agent_script.format_result(words)
        self._create_home(files)
        self._process = self._start(agent_script.format_task(self.name, files, words))

    def finishes(self):
        """Wait for its exit, and return whether it has printed exactly the model's last response."""
        code = self._process.wait(scale(300))
        lines = (self._home / "stdout").read_text().strip().splitlines()
        return code == 0 and lines[-1:] == [self._expected]

    def read_output(self):
        return "".join((self._home / name).read_text()[-2000:] for name in ("stdout", "stderr"))

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _read_settings(self, language):
        text = read_code_block(GUIDE, self._recipe.heading, language)
        text = text if self._sets_context else _CONTEXT_SETTING.sub("", text)
        text = text.replace("https://llm.example.com:8000", self._endpoint.url)
        return text.replace("/path/to/ca.crt", str(self._endpoint.ca))

    def _create_home(self, files):
        (self._home / "tmp").mkdir(parents=True)
        subprocess.run(["git", "init", "-q", self._home / "project"], check=True)
        for number in range(1, files + 1):
            (self._home / f"project/{number}.txt").write_text(agent_script.format_file(number))
        if self._recipe.settings_file:
            assert f"`~/{self._recipe.settings_file}`" in GUIDE.read_text()
            path = self._home / self._recipe.settings_file
            path.parent.mkdir(parents=True)
            path.write_text(self._read_settings(path.suffix.removeprefix(".")))

    def _start(self, task):
        script = f'{self._read_settings("bash").rstrip()} {self._recipe.batch_argument} "$1"'
        path = f"{PROGRAMS}:{Path(shutil.which('node')).parent}:{os.defpath}"
        with open(self._home / "stdout", "w") as stdout, open(self._home / "stderr", "w") as stderr:
            return subprocess.Popen(
                ["bash", "-ec", script, "bash", task],
                cwd=self._home / "project",
                env={"HOME": self._home, "TMPDIR": self._home / "tmp", "PATH": path, "VLLM_API_KEY": API_KEY},
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
                start_new_session=True,
            )
