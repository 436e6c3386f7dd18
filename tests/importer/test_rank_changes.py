"""Every change of a rank's command or environment is among the intended differences.

bash runs a script, and yrnode launches the rank of the imported file. Their `vllm` prints what it has got.
"""

import json
import os
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.cluster_file import REMOVED, ClusterFile
from tests.support.commands import call_yrnode
from tests.support.waiting import scale
from yrnode.config.load import parse_cluster_file
from yrnode.importer.cluster_file import import_scripts
from yrnode.importer.model.import_notes import ALL_SCRIPTS
from yrnode.importer.model.started_process import StartedProcess
from yrnode.importer.proof.compared_process import describe_process
from yrnode.importer.proof.differences import list_differences
from yrnode.importer.proof.intended import ScriptFacts, find_intention
from yrnode.importer.proof.rank_changes import AT_EACH_START, DIRECTORY, IN_OTHER_FILES, OUTER_VARIABLES
from yrnode.process.launch import InstanceOwner, launch_instance
from yrnode.programs.base.spec.inherited_variables import describe_dropped_variables
from yrnode.programs.specs import build_specs, create_host
from yrnode.programs.vllm.lifecycle.hooks import RankHooks

ADDRESS = "192.0.2.1"
SCRIPT = f"{ADDRESS}/serve.sh"
IMAGE = {"OMP_NUM_THREADS": "1", "SOC_VERSION": "ascend910b1", "TASK_QUEUE_ENABLE": "1"}
OUTER = {"LANG": "C.UTF-8", "ASCEND_HOME_PATH": "/cann", "LD_LIBRARY_PATH": "/cann/lib", "EDITOR": "vi", **IMAGE}
PROGRAM = f"""#!{sys.executable} -IS
# In place of vllm.entrypoints.
import json, os, sys
print(json.dumps([sys.argv, dict(os.environ), os.getcwd()]))
"""
INSTALLATION = {
    "bin/vllm": PROGRAM,
    "lib/python3/site-packages/vllm-1.dist-info/METADATA": "",
    "lib/python3/site-packages/vllm/engine/arg_utils.py": '"--watchdog-config"',
    "lib/python3/site-packages/vllm/v1/engine/core.py": "",
}
"""It has the watchdog and no bytecode, so a start adds all that it can."""
SERVE = "vllm serve /m"
RELAY = {"router": {"node": "n0", "port": 9000, "kind": "vllm-router", "groups": ["serve"], "relay": True}}
REMOTE_H2D = {"datasystem": {"huge_pages": True, "remote_h2d": [0]}}
DIRECT = "--kv-transfer-config.kv_connector_extra_config.use_ascend_direct"


def format_connector(name, role, extra, **keys):
    config = {"kv_connector": name, "kv_role": role, "kv_connector_extra_config": extra, **keys}
    return f"--kv-transfer-config '{json.dumps(config)}'"


SIZES = {side: {"dp_size": 1, "tp_size": 1} for side in ("prefill", "decode")}
STORE = ("AscendStoreConnector", "kv_both", {"backend": "yuanrong"})
PAIR = "\n".join(
    f"ASCEND_RT_VISIBLE_DEVICES={at} {SERVE} --port 810{at} "
    + format_connector("MooncakeConnectorV1", role, SIZES, kv_port=37000 + 100 * at)
    for at, role in enumerate(("kv_producer", "kv_consumer"))
)
CASES = {
    "one rank": (f"{SERVE} --api-key hush-1234", {}, set()),
    "several API servers": (f"{SERVE} -dp 2", {}, set()),
    "external": (
        f"for r in 0 1; do ASCEND_RT_VISIBLE_DEVICES=$r {SERVE} -dp 2 -dpn $r --port 810$r; done",
        {},
        set(),
    ),
    "store": (f"{SERVE} {format_connector(*STORE)}", REMOTE_H2D, set()),
    "store in args": (f"{SERVE} {format_connector(*STORE, engine_id='1')}", {}, set()),
    "pair": (PAIR, {}, set()),
    "relay": (SERVE, RELAY, {"--middleware"}),
    "default of API servers": (f"{SERVE} -dp 2", {"groups.serve.args": REMOVED}, {"--api-server-count"}),
    "default of Mooncake": (PAIR, {"groups.prefill.kv_connector.mooncake.use_ascend_direct": REMOVED}, {DIRECT}),
    "loopback": (SERVE, {"nodes.n0.address": "127.0.0.1"}, {"--host"}),
    "order of NPUs": (f"ASCEND_RT_VISIBLE_DEVICES=1,0 {SERVE} -tp 2", {}, {"ASCEND_RT_VISIBLE_DEVICES"}),
}
"""The script, changes of the imported file, and the differences that only such a file has."""


@pytest.fixture
def shell(tmp_path, monkeypatch):
    """The environment of both bash and yrnode."""
    monkeypatch.chdir(tmp_path)
    for name, text in (INSTALLATION | {SCRIPT: SERVE}).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    Path("bin/vllm").chmod(0o755)
    return {**OUTER, "PATH": f"/usr/bin:/bin:{tmp_path}/bin"}


def import_host(shell, changes):
    own = {f"{kind}_dir": f"./{kind}" for kind in ("state", "run", "log")} | {"bin.vllm": "./bin/vllm"}
    file = ClusterFile.parse(import_scripts([SCRIPT]).text).changed(own | changes)
    ((name, node),) = file["nodes"].items()
    node["nic"] = "eth0"
    return create_host(parse_cluster_file(str(file).encode(), "c.yaml", Path.cwd()).cluster, name, shell, scripts=())


def launch_rank(spec, host):
    """Start it with the steps of the component's runner, and return the line that it prints."""
    view = SimpleNamespace(spec=spec, last_fault=None, restart_unit=spec.group)
    state = SimpleNamespace(components={spec.name: view}, groups={}, cache_keys=None)
    hooks = RankHooks(spec.name, SimpleNamespace(node_state=state))
    owner = InstanceOwner("c/n0", host.directories.state_dir, host.directories.run_dir)
    spec.working_dir.mkdir(parents=True)
    hooks.prepare_files()
    _, process = launch_instance(hooks.complete_spec(spec), 1, owner, lambda _: None, hooks.argument_values)
    os.waitpid(process.pid, 0)
    return spec.log_file.read_text().splitlines()[-1]


def parse_process(line, host):
    argv, env, directory = json.loads(line)
    return describe_process(
        StartedProcess(ALL_SCRIPTS, tuple(argv), env | {DIRECTORY: directory}, address=host.address)
    )


def list_further_changes(shell, host):
    """List the changes of all ranks that the comparison of an import does not explain."""
    output = subprocess.check_output(["bash", SCRIPT], env=shell, stdin=subprocess.DEVNULL, timeout=scale(60))
    scripts = [parse_process(line, host) for line in output.splitlines()]
    ranks = [parse_process(launch_rank(spec, host), host) for spec in build_specs(host) if spec.kind == "rank"]
    facts = ScriptFacts.collect(scripts)
    differences = (found for pair in zip(scripts, ranks, strict=True) for found in list_differences(*pair))
    names = {difference.name for difference in differences if not find_intention(difference, facts)}
    # The keys of its JSON count as one change.
    names = {"--watchdog-config" if name.startswith("--watchdog-config.") else name for name in names}
    # bash sets the last three.
    return {OUTER_VARIABLES if name in ("EDITOR", "PWD", "SHLVL", "_") else name for name in names}


def find_pattern(name, table):
    return next((pattern for patterns in table for pattern in patterns if fnmatchcase(name, pattern)), None)


@pytest.mark.parametrize(("script", "changes", "expected"), CASES.values(), ids=CASES)
def test_a_launched_rank_has_exactly_the_listed_changes(shell, script, changes, expected):
    Path(SCRIPT).write_text(script)
    names = list_further_changes(shell, import_host(shell, changes))
    in_all_cases = set().union(*AT_EACH_START)
    assert {find_pattern(name, AT_EACH_START) or name for name in names} == expected | in_all_cases


def test_the_table_for_other_files_has_exactly_the_changes_of_the_cases():
    names = {name for _, _, expected in CASES.values() for name in expected}
    assert {find_pattern(name, IN_OTHER_FILES) for name in names} == set().union(*IN_OTHER_FILES)


def test_the_import_names_the_changes_that_the_script_leaves_room_for(shell):
    serve = f"{SERVE} {format_connector(*STORE)}"
    Path(SCRIPT).write_text(f"OMP_NUM_THREADS=4 VLLM_CACHE_ROOT=/c {serve} --watchdog-config '{{\"timeout\": 5}}'")
    answer = json.loads(call_yrnode("import", SCRIPT, "-o", "json").stdout)
    reported = {row["text"].removeprefix("vLLM: ") for row in answer["intended"]}
    observed = {find_pattern(name, AT_EACH_START) for name in list_further_changes(shell, import_host(shell, {}))}
    listed = set().union(*AT_EACH_START)
    assert observed == reported & listed == listed - {"OMP_NUM_THREADS", "VLLM_CACHE_ROOT", "--watchdog-config"}
    assert any("the running ranks' variables: yrnode check" in step for step in answer["next"])


def test_the_file_can_switch_additions_off(shell):
    changes = {"groups.serve.args.watchdog-config": False, "groups.serve.unset": ["TRITON_CACHE_DIR"]}
    assert not list_further_changes(shell, import_host(shell, changes)) & {"--watchdog-config", "TRITON_CACHE_DIR"}


def test_check_names_all_dropped_variables_of_the_image(shell):
    host = import_host(shell, {})
    (line,) = describe_dropped_variables(host, build_specs(host))
    assert f"dropped: {', '.join(IMAGE)};" in line
