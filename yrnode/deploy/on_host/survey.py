"""What `yrnode init` needs to know of a host."""

from __future__ import annotations

import getpass
import ipaddress
import os
import shutil
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from yrnode.config.cluster import Programs
from yrnode.config.kv_pools import PoolFile
from yrnode.config.paths import PROGRAMS_DIR
from yrnode.config.programs import search_path
from yrnode.deploy.on_host.environment import read_environment
from yrnode.model.errors import UsageError
from yrnode.model.redaction import shorten_text
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.base.preflight.finding import DriverReport
from yrnode.programs.base.spec.inherited_variables import IMAGE_VARIABLES
from yrnode.programs.base.spec.memory import read_available_memory
from yrnode.programs.vllm.preflight import model_files, npus
from yrnode.programs.vllm.preflight.ascend_versions import CANN_SCRIPTS
from yrnode.programs.vllm.preflight.model_description import ModelDescription, read_model
from yrnode.programs.vllm.preflight.npu_smi import NpuDevice, parse_npu_info
from yrnode.programs.vllm.preflight.pool_files import read_pool_files
from yrnode.programs.vllm.spec.vllm_python import read_installed_sources

TOOL_TIMEOUT_S = 30.0
_MAX_MESSAGE_LENGTH = 400


@dataclass(frozen=True)
class SurveyRequest:
    """The arguments of `survey_host`. `user` is the user that has logged in over ssh."""

    model: Path
    user: str
    is_in_image: bool
    driver: DriverReport | None = None
    pool_files: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Survey:
    """The hardware, programs and model of one host, from which `yrnode init` drafts a cluster file.

    The first of `interfaces` has the default route. `programs` has the entries for `bin`: the programs that a login
    shell finds, and the daemon would not.
    """

    interfaces: list[ipaddress.IPv4Interface]
    memory_bytes: int
    npus: int
    npu_bytes: int
    programs: dict[str, str]
    scripts: list[str]
    env: dict[str, str]
    weights_bytes: int
    has_experts: bool
    is_quantized: bool
    missing_weights: str = ""
    """Why the size of the weights is not known."""
    has_auto_length: bool = False
    """Whether its vLLM takes `--max-model-len auto`."""
    model: ModelDescription = field(default_factory=ModelDescription)
    pool_files: dict[str, PoolFile] = field(default_factory=dict)
    """The requested files of a KV pool that can be read, by path."""


def survey_host(request: SurveyRequest) -> Survey:
    model = request.model
    if not (config := model_files.load_model_config(model)):
        snapshot = min(model.glob("snapshots/*/config.json"), default=None)
        advice = f"pass --model {snapshot.parent}" if snapshot else "correct the model's files there, or --model"
        raise UsageError(f"{model_files.describe_unreadable_config(model)}; {advice}")
    env = read_environment(None, request.is_in_image)
    driver = npus.Driver(env, request.driver)
    devices = _read_devices(driver)
    programs = {} if request.is_in_image else _find_login_programs(request.user, env["PATH"])
    # An image that sets CANN up itself may have the scripts elsewhere in its next release.
    has_cann = request.is_in_image and env.keys() >= {"ASCEND_HOME_PATH", "ATB_HOME_PATH"}
    memory = read_available_memory(huge=False)
    return Survey(
        interfaces=_list_interfaces(),
        memory_bytes=memory.total_bytes if memory else psutil.virtual_memory().total,
        npus=len(devices) or len(driver.list_devices()),
        npu_bytes=min((device.total_mb << 20 for device in devices.values()), default=0),
        programs=programs,
        scripts=[] if has_cann else list(filter(os.path.exists, CANN_SCRIPTS)),
        env={} if request.is_in_image else {name: env[name] for name in IMAGE_VARIABLES if name in env},
        weights_bytes=model_files.measure_weights(model),
        has_experts=model_files.has_experts(config),
        is_quantized=(model / "quant_model_description.json").exists(),
        missing_weights=model_files.describe_missing_weights(model),
        has_auto_length=_has_auto_length(programs.get("vllm", "vllm"), env),
        model=read_model(str(model)),
        pool_files=read_pool_files(request.pool_files),
    )


def _read_devices(driver: npus.Driver) -> dict[int, NpuDevice]:
    """Return the NPUs that `npu-smi info` lists, by number.

    Raises UsageError if the tool fails, because guessed sizes would stay in the cluster file.
    """
    if not driver.has_tool(npus.TOOL):
        return {}
    [result] = driver.run_tools([[npus.TOOL, "info"]], TOOL_TIMEOUT_S)
    has_table = "|" in result.output
    if has_table and not result.error:
        return parse_npu_info(result.output)
    printed = "" if has_table else " ".join(f"{result.output} {result.stderr}".split())
    message = shorten_text(printed or result.error or "no output", _MAX_MESSAGE_LENGTH)
    advice = "if another container has the NPUs, stop it; otherwise check the driver"
    raise UsageError(f"{npus.TOOL} info failed: {message}; {advice}")


def _has_auto_length(program: str, env: Mapping[str, str]) -> bool:
    """Return whether the installed vLLM takes `--max-model-len auto`.

    All supported releases do, so the result is False only if the source shows an older one.
    """
    script = shutil.which(program, path=env["PATH"]) or program
    sources = read_installed_sources(script, env, "vllm/engine/arg_utils.py")
    return all("human_readable_int_or_auto" in source for source in sources)


def _list_interfaces() -> list[ipaddress.IPv4Interface]:
    routes = (line.split() for line in Path("/proc/net/route").read_text().splitlines())
    default = {route[0] for route in routes if route[1:2] == ["00000000"]}
    nics = sorted(psutil.net_if_addrs().items(), key=lambda item: item[0] not in default)
    entries = (entry for _, entries in nics for entry in entries if entry.family == socket.AF_INET)
    return [ipaddress.IPv4Interface(f"{e.address}/{e.netmask}") for e in entries if not e.address.startswith("127.")]


def _find_login_programs(user: str, service_path: str) -> dict[str, str]:
    """Return by key of `bin` the programs that the user's login shell finds, and the daemon would not.

    The shell is interactive, because conda and the like change PATH only there.
    """
    switch = [] if user == getpass.getuser() else ["sudo", "-n", "-H", "-u", user]
    output = run_command([*switch, "bash", "-lic", 'echo "PATH=$PATH"'], None, TOOL_TIMEOUT_S).output
    directories = [*output.rpartition("PATH=")[2].partition("\n")[0].split(":"), *os.get_exec_path()]
    login_path = ":".join(filter(os.path.isabs, directories))
    own_path = f"{PROGRAMS_DIR}:{service_path}"
    found = {}
    for key, argv in Programs():
        programs = search_path(argv[0], f"{own_path}:{login_path}") if argv else []
        if programs and programs[0] not in search_path(argv[0], own_path):
            found[key] = programs[0]
    return found
