"""Give the ranks in the output of `yrnode render --all -o json` to the real vLLM and vllm-ascend."""

import argparse
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from fnmatch import fnmatch
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NoReturn, cast

from ascend_lab.models import KINDS

LAB = Path(sys.prefix)
QUIET = {"VLLM_NO_USAGE_STATS": "1", "HF_HUB_OFFLINE": "1", "VLLM_CACHE_ROOT": str(LAB / "cache")}
# No network, and no process outlives the probe.
UNSHARE = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]


def start_datasystem(address: str) -> None:
    """A small real worker with its own coordinator, at the address of the node's rendered worker."""
    subprocess.run(["ip", "address", "replace", address.rpartition(":")[0], "dev", "lo"], check=True)
    package = next(LAB.glob("lib/*/site-packages/yr/datasystem"))
    env = {"LD_LIBRARY_PATH": str(package / "lib"), "HOME": os.getcwd()}
    coordinator = "--coordinator_address=127.0.0.1:31511"
    flags = f"{coordinator} --worker_address={address} --shared_memory_size_mb=128 --health_check_path=./ready"
    programs = [
        subprocess.Popen([package / "datasystem_coordinator", coordinator], env=env),
        subprocess.Popen([package / "datasystem_worker", *flags.split(), "--unix_domain_socket_dir=./uds"], env=env),
    ]
    while not Path("ready").exists():
        assert all(program.poll() is None for program in programs), "the lab's datasystem did not start"
        time.sleep(0.1)


def run_rank(
    rank: dict[str, Any], worker: str | None, options: argparse.Namespace, log: Path, out: Connection
) -> None:
    from ascend_lab import checks

    os.setsid()
    home = Path(tempfile.mkdtemp())
    os.chdir(home)
    with log.open("w") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    # The rank's files and directories move below a temporary directory.
    env = rank["env"] | QUIET | {"HOME": str(home), "TMPDIR": str(home), "PATH": os.environ["PATH"]}
    for name, value in env.items():
        if value in rank["files"]:
            (home / name).write_text(rank["files"][value])
        if value in rank["files"] or name in ("VLLM_RPC_BASE_PATH", "DATASYSTEM_CLIENT_LOG_DIR"):
            env[name] = str(home / name) if value in rank["files"] else str(home)
    os.environ.clear()
    os.environ.update(env)
    result: dict[str, Any] = {"passed": 0, "notes": [], "error": None}

    def finish() -> NoReturn:
        sys.stdout.flush()
        out.send(result)
        os._exit(0)

    def check(config: Any) -> NoReturn:
        result.update(notes=checks.resolve_classes(config), blocks=checks.describe_blocks(config), passed=1)
        if options.level == 2:
            if worker:
                start_datasystem(worker)
            result.update(notes=result["notes"] + checks.create_connectors(config, worker), passed=2)
        finish()

    # A port that yrnode chooses at each start is rendered as "<found on NODE>".
    flags = ["12890" if word.startswith("<found on ") else word for word in rank["argv"]]
    try:
        checks.with_config(["serve", str(LAB / "models" / options.model), *flags[flags.index("serve") + 2 :]], check)
    except SystemExit as error:
        result["error"] = f"exit code {error.code}: {log.read_text().splitlines()[-1]}"
    except Exception as error:
        traceback.print_exc()
        frame = [f for f in traceback.extract_tb(error.__traceback__) if f.filename.endswith(".py")][-1]
        message = " ".join(str(error).split())[:400] or frame.line
        result["error"] = f"{type(error).__name__}: {message} ({Path(frame.filename).name}:{frame.lineno})"
    finish()


def probe(rank: dict[str, Any], worker: str | None, options: argparse.Namespace, log: Path) -> dict[str, Any]:
    fork = multiprocessing.get_context("fork")
    answers, out = fork.Pipe(duplex=False)
    process = fork.Process(target=run_rank, args=(rank, worker, options, log, out))
    began = time.monotonic()
    process.start()
    process.join(options.timeout)
    result = answers.recv() if answers.poll() else {"passed": 0, "notes": [], "error": "crashed or timed out"}
    with suppress(ProcessLookupError):
        os.killpg(cast(int, process.pid), signal.SIGKILL)  # The rank's own group: it and its datasystem.
    return {**result, "seconds": round(time.monotonic() - began, 1), "log": str(log)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("renders", nargs="+", type=Path, metavar="RENDER.json")
    parser.add_argument("--rank", action="append", help="a pattern such as 'rank/*/0'; default: all ranks")
    parser.add_argument("--model", choices=KINDS, default="glm5", help="the kind of model that the ranks get")
    parser.add_argument("--level", type=int, choices=(1, 2), default=1)
    parser.add_argument("--logs", type=Path, default=LAB / "logs", help="the directory for vLLM's output")
    parser.add_argument("--timeout", type=float, default=600, help="seconds for one rank")
    options = parser.parse_args()
    if os.getpid() != 1:
        os.execvpe(
            "unshare", [*UNSHARE, *sys.orig_argv], os.environ | QUIET | {"VLLM_LOGGING_STREAM": "ext://sys.stderr"}
        )
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    from ascend_lab import checks  # noqa: F401  # The slow imports happen once, before the forks.

    options.logs.mkdir(parents=True, exist_ok=True)
    results = []
    for path in options.renders:
        for node in json.loads(path.read_text()):
            flags = next((each["argv"] for each in node["components"] if each["name"] == "worker"), None)
            worker = flags[flags.index("--worker_address") + 1] if flags else None
            for rank in node["components"]:
                if rank["tier"] == "engine" and any(fnmatch(rank["name"], p) for p in options.rank or ["*"]):
                    log = options.logs.resolve() / f"{path.stem}-{rank['name'].replace('/', '-')}.log"
                    results.append(result := probe(rank, worker, options, log))
                    verdict = "rejected" if result["error"] else "accepted"
                    print(
                        json.dumps({"render": path.stem, "rank": rank["name"], "verdict": verdict} | result),
                        flush=True,
                    )
    if not results:
        parser.error("no rank matches")
    return int(any(result["error"] for result in results))
