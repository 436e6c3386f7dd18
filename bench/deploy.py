"""`make bench ONLY=deploy`: the time of `yrnode deploy` for 4 and 32 hosts, if each step only waits.

With arguments, this file stands for ssh and for the agent behind it.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

DELAY_S = 0.5
INSPECTION = {"findings": [], "facts": {}, "models": {}, "env": {}, "daemon": [], "revision": None}
STATUS = {
    "config": {"blocker": "", "targets": []},
    "components": {},
    "service": {"state": "serving", "headline": "SERVING"},
    "traffic": {"endpoints": []},
}
OUTPUTS = {
    "uname -m": f"3.{sys.version_info.minor}\n{os.uname().machine}\npython3",
    "inspect_node": json.dumps(INSPECTION),
    "GET /status": json.dumps(STATUS),
}
"""By a part of the command."""


def play_host() -> None:
    def reply(result: object) -> None:
        time.sleep(DELAY_S)
        print("yrnode-agent", json.dumps({"result": result}), flush=True)

    for _ in ("python", "password", "source"):
        sys.stdin.buffer.readline()
    reply(["root", ""])
    for name, arguments, size in map(json.loads, sys.stdin.buffer):
        sys.stdin.buffer.read(size)
        output = next((text for part, text in OUTPUTS.items() if part in str(arguments)), "")
        reply({"run": [0, output, ""], "read": [None] * len(arguments)}.get(name, ""))


def measure(count: int) -> float:
    with tempfile.TemporaryDirectory() as directory:
        ssh = Path(directory, "ssh")
        ssh.write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS "{__file__}" host\n')
        ssh.chmod(0o755)
        nodes = {f"n{n}": {"address": f"192.0.2.{n + 1}", "ssh": f"n{n}.invalid"} for n in range(count)}
        groups = {"serve": {"ranks": dict.fromkeys(nodes, 1), "model": "/model"}}
        file = Path(directory, "cluster.yaml")
        file.write_text(json.dumps({"cluster": "c", "nodes": nodes, "groups": groups, "etcd": {"tls": "./certs"}}))
        argv = [sys.executable, "-m", "yrnode", "deploy", str(file), "--yes", f"--packages={sys.prefix}/wheels"]
        began_at = time.monotonic()
        subprocess.run(argv, env={"PATH": f"{directory}:{os.defpath}"}, stdout=subprocess.DEVNULL, check=True)
        return time.monotonic() - began_at


if __name__ == "__main__":
    if sys.argv[1:]:
        play_host()
    else:
        few, many = measure(4), measure(32)
        print(f"4 hosts: {few:.1f} s; 32 hosts: {many:.1f} s; ratio {many / few:.2f}")
