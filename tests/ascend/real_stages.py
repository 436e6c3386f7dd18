"""A real prefill and a real decode rank behind the relay. Their blocks have a content."""

import contextlib
import re
import shutil

from tests.support.ascend import RANK_ENV
from tests.support.ascend_cluster import build_group
from tests.support.cluster_file import STORE
from tests.support.ports import allocate_ports
from tests.support.relayed_node import STAGES, RelayedNode, relayed
from tests.support.stage_faults import CHECKS
from tests.support.streams import TEXT
from tests.support.text_client import build_body
from yrnode.injected.middleware import handoff_terms

V1, V2, HYBRID = "MooncakeConnectorV1", "MooncakeConnectorV2", "MooncakeHybridConnector"
PREFILL = "rank/prefill/0"
OWN_ROUTER = {**STAGES, "kind": "command", "relay": False}
FAILED_TRANSFER = "Mooncake (KV )?transfer failed for"
"""The connectors log this in the worker that has failed."""


@contextlib.contextmanager
def running_stages(
    lab,
    faults,
    connector=V1,
    *,
    model="glm5",
    workers=1,
    has_store=False,
    policy="fail",
    step_s=0.01,
    prefill=None,
    decode=None,
    env=None,
    router=STAGES,
    kind=RelayedNode,
):
    """`faults`: the directory for the lab's faults. `prefill` and `decode`: further flags of that rank.

    `env`: for both. `router` and `kind`: as for `relayed`.
    """
    env = RANK_ENV | lab.quick_env | lab.device_env | (env or {})
    env |= {"ASCEND_LAB_FAULTS": faults, "ASCEND_LAB_STEP_SECONDS": str(step_s), "OMP_NUM_THREADS": "1"}

    def build_stage(role, args):
        connectors = {
            "mooncake": {"connector": connector, "kv_port": allocate_ports(4)},
            "extra": {"kv_load_failure_policy": policy},
            **(STORE if has_store else {}),
        }
        args = {"num-gpu-blocks-override": 150, **args}
        return build_group(
            lab, {}, model=model, role=role, args=args, env=env, kv_connector=connectors, tensor_parallel=workers
        )

    groups = {
        "prefill": build_stage("producer", prefill or {}),
        "decode": build_stage(
            "consumer", {"additional-config": {"recompute_scheduler_enable": True}} | (decode or {})
        ),
    }
    # The starting ranks take the CPU from the cache worker.
    cache = {"datasystem.node_timeout": "30s", "datasystem.node_dead_timeout": "60s"} if has_store else {}
    programs = {"vllm": lab.vllm, "python": lab.python}
    with relayed(groups, router, programs, kind=kind, cache=has_store, checks=CHECKS, **cache) as node:
        try:
            node.wait("serving", lambda: _is_serving(node), 600)
            yield node
        except BaseException:
            for log in node.dir.glob("n0/log/rank-*"):
                lines = [line for line in log.read_text(errors="replace").splitlines() if ") INFO" not in line]
                print(f"--- {log}", *lines[-80:], sep="\n")
                # vLLM's statistics show whether a stalled rank had requests, and free blocks.
                print(*re.findall(r".*KV cache usage.*", log.read_text(errors="replace"))[-20:], sep="\n")
            print("--- the daemon", node.output.read_text(errors="replace")[-6000:], sep="\n")
            raise


def copy_model(lab, directory):
    """Return a model whose weights `replace_weights` may change."""
    model = shutil.copytree(lab.get_model(), directory / "model")
    write_weights(model, 1)
    return model


def replace_weights(node, model):
    """Write a fine-tune of the same size, and wait until prefill alone has restarted with it."""

    def has_restarted():
        return node.pids().get(PREFILL) not in (None, before) and node.component(PREFILL)["state"] == "ready"

    before = node.pids()[PREFILL]
    write_weights(model, 2)
    node.cli("restart", "prefill", "--yes")
    node.wait("the new prefill rank", has_restarted, 600)


def write_weights(model, version):
    header = b'{"__metadata__": {"version": "%d"}}' % version
    (model / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header)


def _is_serving(node):
    status = node.status()
    assert all((group.get("generation") or 1) == 1 for group in status.get("groups", {}).values()), (
        "a start has failed"
    )
    return status.get("service", {}).get("state") == "serving"


@contextlib.contextmanager
def injected(fault, content):
    """`fault`: the path of one of the lab's fault files."""
    fault.write_text(content)
    try:
        yield
    finally:
        fault.unlink()


async def assert_that_foreign_blocks_give_a_wrong_response(prefill, decode):
    body = build_body(TEXT, "b" * 200, 1, kv_transfer_params={"do_remote_decode": True})
    async with prefill.post(TEXT, body) as response:
        blocks = (await response.json())["kv_transfer_params"]
    # With them, decode would refuse the blocks.
    del blocks[handoff_terms.KEY]
    reply = await decode.send(TEXT, build_body(TEXT, "c" * 200, 1, kv_transfer_params=blocks))
    assert reply.texts[0] == "X"
