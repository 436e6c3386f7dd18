"""Real vllm-ascend without an NPU: the labs that the Makefile installs (tests/tools/ascend_lab/README.md)."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.support.node import BIN
from tests.support.waiting import scale
from yrnode.injected.cache_plugin.settings import Settings
from yrnode.programs.vllm.spec.cache_breaker import build_plugin_files
from yrnode.programs.vllm.spec.rank_packages import write_package_files

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "tests" / "tools" / "ascend_lab" / "ascend_lab"
WITHOUT_BACKEND = "0.18.0"
"""This release has no yuanrong backend."""
RANK_ENV = {"VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1"}
"""Keeps a rank from trying to reach the internet."""
RUNS_AHEAD_ENV = {"ASCEND_LAB_RUNS_AHEAD": "1"}
"""The worker launches a step while its device still computes the previous one."""
STANDBY_ENV = {
    "OMP_NUM_THREADS": "1",
    "PYTORCH_NPU_ALLOC_CONF": "expandable_segments:True",
    "VLLM_USE_MEGA_AOT_ARTIFACT": "0",
}
"""Otherwise vLLM sets them after its imports, and its processes cannot be copies of a standby."""
EXAMPLES = sorted((ROOT / "config").glob("*.yaml"))
PROXY = "load_balance_proxy_server_example.py"
PROBE_SETTINGS = Settings(enabled=True, lookup_timeout_s=30, copy_timeout_s=60, batch_bytes=1 << 26, directory=".")


@dataclass(frozen=True)
class AscendLab:
    """A private environment with one release. Its vllm_ascend may be changed; other packages are links."""

    release: str
    dir: Path

    @property
    def python(self):
        return self.dir / "bin" / "python"

    @property
    def vllm(self):
        return self.dir / "bin" / "vllm"

    @property
    def proxy(self):
        """The sample proxy of this release."""
        return self.dir / PROXY

    @property
    def quick_env(self):
        """Makes a rank start much sooner: it forks, and finds the results of earlier inspections of its model."""
        return {"VLLM_WORKER_MULTIPROC_METHOD": "fork", "VLLM_CACHE_ROOT": str(self.dir / "cache")}

    @property
    def device_env(self):
        """Lets the datasystem's client copy blocks, which then have a content that the worker checks."""
        return {
            "LD_PRELOAD": str(self.dir / "device/libascendcl.so"),
            "LD_LIBRARY_PATH": str(self.dir / "device"),
            "DS_H2D_MEMCPY_POLICY": "direct",
            "DS_D2H_MEMCPY_POLICY": "direct",
        }

    @property
    def site_packages(self):
        return next(self.dir.glob("lib/*/site-packages"))

    def get_model(self, kind="glm5"):
        """`kind`: glm5, mla, moe, dense or hybrid."""
        return self.dir / "models" / kind

    def probe(self, renders: Sequence[Path], *, level=1, model="glm5", ranks: Sequence[str] = ()):
        """Give ranks to the real programs. `renders`: files with the output of `yrnode render --all -o json`.

        Return a dictionary for each rank, with `render`, `rank`, `passed` (a level), `error`, `notes`, `log` and
        `blocks` (the settings in the keys of its blocks).
        """
        words = [self.dir / "bin" / "ascend-probe", *renders, "--level", str(level), "--model", model]
        words += [f"--rank={pattern}" for pattern in ranks]
        # A start would add the plug-in, without which the store of some releases cannot be created.
        plugin = self.dir / "cache-plugin"
        write_package_files(plugin, build_plugin_files(asdict(PROBE_SETTINGS)))
        env = build_env() | {"PYTHONPATH": str(plugin)}
        done = subprocess.run(words, capture_output=True, text=True, env=env, timeout=scale(1800), check=False)
        results = [json.loads(line) for line in done.stdout.splitlines() if line.startswith('{"render"')]
        assert results, done.stderr[-3000:]
        assert done.returncode == any(result["error"] for result in results), done.stderr[-3000:]
        return results


def list_named_releases(example):
    """The releases that a file of config/ is for."""
    (line,) = re.findall(r"^# For vllm-ascend (.*)", example.read_text(), re.MULTILINE)
    return re.findall(r"\d+\.\d+\.\d+(?:rc\d+|\.post\d+)?", line)


def render(cluster_file, directory):
    words = [BIN / "yrnode", "render", "--all", "-o", "json", "--config", cluster_file]
    path = directory / f"{cluster_file.stem}.json"
    path.write_bytes(subprocess.run(words, capture_output=True, check=True, timeout=scale(60)).stdout)
    return path


def build_env():
    """The environment for a program of a lab. Without compiled files, each start of vLLM takes much longer."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"} | RANK_ENV


def find_installation(release):
    """The installed release, which stays as it was published. Tests use `create_lab`."""
    installation = (ROOT / ".ascend" / release).resolve()
    if not (installation / ".installed").exists():
        raise FileNotFoundError(f"vllm-ascend {release} is not installed; run: make .ascend/{release}/.installed")
    return installation


def create_lab(release, directory: Path, datasystem: Path | None = None) -> AscendLab:
    """Create a lab in an empty directory, in about a second. It runs the lab's source of this checkout.

    `datasystem`: an environment whose release of the datasystem replaces that of the lab.
    """
    installation = find_installation(release)
    packages = next(installation.glob("lib/*/site-packages"))
    own_packages = directory / packages.relative_to(installation)
    own_packages.mkdir(parents=True)
    for package in packages.iterdir():
        if package.name == "vllm_ascend":
            shutil.copytree(package, own_packages / package.name, copy_function=_copy_source_or_link)
        elif package.name != SOURCE.name:
            (own_packages / package.name).symlink_to(package)
    (own_packages / SOURCE.name).symlink_to(SOURCE)
    if datasystem:
        _replace_datasystem(own_packages, datasystem / packages.relative_to(installation))
    (directory / "bin").mkdir()
    for program in (installation / "bin").iterdir():
        _copy_program(program, directory / "bin" / program.name)
    for name in ("pyvenv.cfg", PROXY):
        shutil.copy(installation / name, directory)
    (installation / "cache").mkdir(exist_ok=True)
    (directory / "cache").symlink_to(installation / "cache")
    lab = AscendLab(release, directory)
    subprocess.run([lab.python, "-m", "ascend_lab.models"], check=True, timeout=scale(120))
    build = [SOURCE.parent / "device/build.sh", own_packages, directory / "device"]
    subprocess.run(build, check=True, timeout=scale(120))
    return lab


def _replace_datasystem(own_packages, packages):
    for pattern in ("yr", "openyuanrong_datasystem-*"):
        (old,), (new,) = own_packages.glob(pattern), packages.glob(pattern)
        old.unlink()
        (own_packages / new.name).symlink_to(new.resolve())


def _copy_source_or_link(source, target):
    if source.endswith((".py", ".pyc")):
        shutil.copy2(source, target)
    else:
        os.symlink(source, target)


def _copy_program(source: Path, target: Path):
    """A script gets the Python of its new directory."""
    if not source.is_symlink() and source.is_file() and source.read_bytes().startswith(b"#!"):
        old, new = (os.fsencode(path.parent) for path in (source, target))
        target.write_bytes(source.read_bytes().replace(old, new))
        target.chmod(0o755)
    else:
        target.symlink_to(source.resolve())
