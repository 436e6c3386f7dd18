"""Two prefill and two decode groups of the fake vLLM behind the relay, with cancels, kills, keys and TLS."""

import ssl

import pytest

from tests.support.certs import make_certs
from tests.support.cluster_file import NO_PROBES
from tests.support.relay import open_client
from tests.support.relayed_node import build_fake_stage, relayed
from tests.support.stage_faults import API_SERVER, ENGINE, TOKENS, Load, StageFaults
from tests.support.text_client import TextClient

ROLES = {"p": "producer", "q": "producer", "d": "consumer", "e": "consumer"}
KEYS = {"producer": "key-of-prefill", "consumer": "key-of-decode"}
ROUTER = {"kind": "relay", "prefill": ["p", "q"], "decode": ["d", "e"]}
TRANSFER_S = 2
"""Longer than prefill takes to notice the end of a request, so that an early release would hit the transfer."""
ROUNDS = ({"p": API_SERVER}, {"q": ENGINE, "e": API_SERVER}, {"d": API_SERVER, "e": ENGINE})


def count_on(last):
    return "".join(f" {last + step}," for step in range(1, TOKENS + 1))


def build_stage(role, faults):
    faults.mkdir()
    args = {"fake-token-time": 0.05, "fake-faults": faults, "num-gpu-blocks-override": 4096}
    return build_fake_stage(role, args, env={"VLLM_API_KEY": KEYS[role]})


def wait_for_proofs(node):
    """Proofs may still run when the cluster serves, and only afterwards do the canaries use the handoff."""

    def is_proved(group):
        handoff = node.component(f"rank/{group}/0")["checks"]["handoff"]["detail"]
        resumes = group in ROUTER["prefill"] or node.get_proof(group) == "an interrupted test stream was resumed"
        return resumes and handoff.startswith("a prompt was handed")

    node.wait("the proofs of all ranks", lambda: all(map(is_proved, ROLES)))


def slow_down_transfers(directory):
    """It lasts until a rank restarts, so that the checks of a start are quick."""
    for group in ROUTER["decode"]:
        (directory / group / "0.transfer").write_text(f"sleep {TRANSFER_S}")


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_cancels_and_kills_lose_no_stream_and_no_block(tmp_path):
    groups = {name: build_stage(role, tmp_path / name) for name, role in ROLES.items()}
    certs = make_certs(tmp_path)
    tls = {"cert": certs.cert("server"), "key": certs.key("server")}
    options = {
        "ssl": ssl.create_default_context(cafile=certs.ca),
        "headers": {"Authorization": f"Bearer {KEYS['consumer']}"},
    }
    with relayed(groups, ROUTER, relay={"tls": tls}, checks=NO_PROBES) as node:
        node.wait_for_state(seconds=90)
        async with open_client() as http:
            load = Load(clients=20, stream_s=TRANSFER_S + 1, expect_text=count_on)
            faults = StageFaults(node, TextClient(http, node.url, options), load)
            for victims in ROUNDS:
                wait_for_proofs(node)
                slow_down_transfers(tmp_path)
                await faults.run_round(50, victims)
            node.wait("a resumed stream", lambda: node.read_counts()["resumed"])
            print(node.read_counts())
            slow_down_transfers(tmp_path)
            await faults.run_round_with_killed_relay()
            (tmp_path / "d/0.transfer").unlink()
            await faults.assert_that_misuse_is_detected("p", "d")
