"""Read deploy_env.sh, the settings of vllm_yuanrong_cli.sh, as the commands that this tool would run.

The file can describe two deployments. `merged` runs prefill and decode in one vLLM, `separated` on two nodes:

    MERGED_HOST_IP=10.0.0.1              merged: etcd, worker and vLLM on 10.0.0.1
    PRIMARY_HOST_IP=10.0.0.1             separated: etcd, worker, prefill and proxy on 10.0.0.1,
    SECONDARY_HOST_IP=10.0.0.2           worker and decode on 10.0.0.2
"""

from collections.abc import Iterator, Mapping, Sequence

from yrnode.importer.model.import_notes import ImportNotes, ScriptLine
from yrnode.importer.model.started_process import StartedProcess, is_address
from yrnode.importer.shell.state import ShellState
from yrnode.model.errors import UsageError

MERGED = "merged"
SEPARATED = "separated"
_TYPICAL = ("YUANRONG_WORKER_PORT", "MODEL_PATH", "SHARED_MEMORY_MB")
_LOGS = ("LOG_PATH", "VLLM_LOG_FILE")
_SETTINGS = (
    *_TYPICAL, *_LOGS, "ETCD_CLIENT_PORT", "PROXY_SERVER_SCRIPT", "VISIBLE_DEVICES", "TENSOR_PARALLEL_SIZE",
    "GPU_MEMORY_UTILIZATION", "MAX_NUM_BATCHED_TOKENS",
)  # fmt: skip
_ROLE_PREFIXES = ("MERGED_", "PRIMARY_", "SECONDARY_", "PROXY_")


class _Settings:
    """The variables after the last line of the file. An array is joined, as the tool does without quotes."""

    def __init__(self, state: ShellState) -> None:
        self.file = state.script
        self.sourced = state.sourced
        given = {name: variable for name, variable in state.variables.items() if variable.value is not None}
        self.variables = {
            name: " ".join(variable.value.values()) if isinstance(variable.value, Mapping) else variable.value or ""
            for name, variable in given.items()
        }
        self.exported = [name for name, variable in given.items() if variable.exported]
        self.lines = {name: variable.source for name, variable in given.items()}


def is_deploy_env(state: ShellState, processes: Sequence[StartedProcess]) -> bool:
    """Whether the script sets the variables of deploy_env.sh. `processes`: those that it starts itself."""
    if any(process.serve_arguments is not None for process in processes):
        return False
    has_nodes = any(state.get(f"{role}_HOST_IP").value for role in ("MERGED", "PRIMARY"))
    return sum(state.get(name).value is not None for name in _TYPICAL) >= 2 and (has_nodes or not processes)


def _choose_deployment(script: _Settings, wanted: str | None, notes: ImportNotes) -> str:
    values = script.variables
    available = [SEPARATED] if values.get("PRIMARY_HOST_IP") and values.get("SECONDARY_HOST_IP") else []
    available += [MERGED] if values.get("MERGED_HOST_IP") else []
    if not available:
        raise UsageError(f"{script.file}: no addresses; set MERGED_HOST_IP, or PRIMARY_ and SECONDARY_HOST_IP")
    if wanted not in (None, *available):
        raise UsageError(f"{script.file}: no {wanted} deployment; use --deployment {available[0]}")
    if len(available) > 1 and wanted is None:
        reason = f"the file describes two deployments, and {available[0]} is used; for the other, add this option"
        notes.unresolved.add(ScriptLine(script.file, 0), f"--deployment {available[1]}", reason)
    return wanted or available[0]


def list_tool_processes(state: ShellState, deployment: str | None, notes: ImportNotes) -> list[StartedProcess]:
    """List the processes that `vllm_yuanrong_cli.sh start` would start on all nodes of a deployment."""
    script = _Settings(state)
    deployment = _choose_deployment(script, deployment, notes)
    for name in _LOGS:
        if name in script.variables:
            text = f"{name}={script.variables[name]}"
            notes.dropped.add(script.lines[name], text, "yrnode writes all logs to log_dir and state_dir")
    roles = ("MERGED",) if deployment == MERGED else ("PRIMARY", "SECONDARY")
    return [process for role in roles for process in _list_node_processes(script, role, notes)]


def _list_node_processes(script: _Settings, role: str, notes: ImportNotes) -> Iterator[StartedProcess]:
    values = script.variables
    line = script.lines.get(f"{role}_HOST_IP", ScriptLine(script.file, 1))

    def get(name: str) -> str:
        return values.get(name, "")

    def build(*words: str, env: dict[str, str] | None = None) -> StartedProcess:
        return StartedProcess(
            line,
            words,
            env or {},
            address=host if is_address(host) else "",
            origin=line,
            text=" ".join(words),
            sourced=script.sourced if env else (),
            variable_lines=script.lines,
        )

    host = get(f"{role}_HOST_IP")
    worker = f"{host}:{get('YUANRONG_WORKER_PORT')}"
    etcd_port = values.get("ETCD_CLIENT_PORT", "2379")
    if role == "SECONDARY":
        etcd_host = get("PRIMARY_HOST_IP")
    else:
        etcd_host = values.get(f"{role}_ETCD_IP", host)
        peer_port = int(etcd_port) + 1 if etcd_port.isdecimal() else ""
        urls = f"http://{etcd_host}:{etcd_port}", f"http://{etcd_host}:{peer_port}"
        yield build("etcd", "--advertise-client-urls", urls[0], "--initial-advertise-peer-urls", urls[1])
    memory = get("SHARED_MEMORY_MB")
    yield build(
        "dscli", "start", "-w", "--worker_address", worker, "--etcd_address", f"{etcd_host}:{etcd_port}",
        "--enable_worker_worker_batch_get", "True", *(("--shared_memory_size_mb", memory) if memory else ()),
    )  # fmt: skip

    extra_name = f"{role}_VLLM_EXTRA_ARGS"
    extra = get(extra_name).split()
    common: list[str] = []
    for flag, name in (
        ("--max-num-batched-tokens", "MAX_NUM_BATCHED_TOKENS"),
        ("--gpu-memory-utilization", "GPU_MEMORY_UTILIZATION"),
        ("--tensor-parallel-size", "TENSOR_PARALLEL_SIZE"),
    ):
        if flag not in extra:
            common += [flag, values[name]] if get(name) else []
        elif name in values:
            notes.dropped.add(script.lines[name], f"{name}={values[name]}", f"overridden by {flag} in {extra_name}")
    exported = [name for name in script.exported if name not in _SETTINGS and not name.startswith(_ROLE_PREFIXES)]
    env = {name: values[name] for name in exported if name in values}
    env |= {"HCCL_IF_IP": host, "DS_WORKER_ADDR": worker, **_build_devices(script, notes)}
    yield build(
        "vllm", "serve", get("MODEL_PATH"), "--host", host, "--port", get(f"{role}_VLLM_PORT"), "--trust-remote-code",
        *common, "--kv-transfer-config", get(f"{role}_KV_CONFIG"),
        *(word for word in extra if word != "--trust-remote-code"), env=env,
    )  # fmt: skip
    if role == "PRIMARY":
        servers = []
        for kind, setting, node in (("prefiller", "PREFILL", "PRIMARY"), ("decoder", "DECODE", "SECONDARY")):
            servers += [f"--{kind}-hosts", get(f"PROXY_{setting}_HOST") or get(f"{node}_HOST_IP")]
            servers += [f"--{kind}-ports", get(f"PROXY_{setting}_PORT") or get(f"{node}_VLLM_PORT")]
        script_path = get("PROXY_SERVER_SCRIPT")
        port = get("PRIMARY_PROXY_PORT")
        yield build("python", script_path, "--host", host, "--port", port, *servers)


def _build_devices(script: _Settings, notes: ImportNotes) -> dict[str, str]:
    devices = script.variables.get("VISIBLE_DEVICES", "")
    if not devices:
        return {}
    if str(devices.count(",") + 1) == script.variables.get("TENSOR_PARALLEL_SIZE", "1"):
        return {"ASCEND_RT_VISIBLE_DEVICES": devices}
    reason = "has no effect: vllm_yuanrong_cli.sh misspells the variable, and it does not match TENSOR_PARALLEL_SIZE"
    notes.dropped.add(script.lines["VISIBLE_DEVICES"], f"VISIBLE_DEVICES={devices}", reason)
    return {}
