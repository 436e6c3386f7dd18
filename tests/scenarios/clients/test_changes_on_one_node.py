"""What a single node starts with, what it rejects, and how its vLLM is upgraded."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.changing_cluster import SEQS, ChangingCluster, changing_cluster
from tests.support.etcd import encoded, post
from tests.support.keys import etcd_url, stored
from tests.support.revisions import read_command_line, run_command
from tests.support.vllm_package import install_fake_vllm
from yrnode.model.revision import CurrentRevision, Revision
from yrnode.store import codec

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("quick_commands"),
    pytest.mark.windows({"yrnode.node.revisions.validation.FILE_PERIOD_S": 1.0}),
]
RANK = "rank/serve/0"


@pytest.fixture(scope="module")
def c() -> Iterator[ChangingCluster]:
    with changing_cluster(1, {"n0": 1}) as found:
        for version in ("a", "b"):
            (found.dir / f"{version}.sh").write_text(f"export TOOLKIT={version}\n")
        found.change({"env_from": ["./a.sh"]})
        found.distribute_file()
        found.start()
        found.wait_for_target(good=1)
        yield found


def test_only_a_rollout_changes_what_runs(c: ChangingCluster) -> None:
    """It is the first test, because its steps count the revisions from 1."""
    c.run_steps(
        reject_fixed_keys_and_secrets,
        restart_with_pending_revision_and_invalid_file,
        restart_with_faulty_revision,
        forge_revision_in_etcd,
    )


def reject_fixed_keys_and_secrets(c: ChangingCluster) -> None:
    for key, value, message in (
        ("etcd.client_port", c.port + 1, "etcd.client_port cannot change .* --local"),
        ("nodes.n0.log_dir", "./n0/other", "log_dir cannot change .* --local"),
        ("nodes.n0.run_dir", "./n0/other", "run_dir can never change"),
        ("cluster", "other", "cluster can never change"),
        ("env.HF_TOKEN", "hf_swordfish", "env.HF_TOKEN: it is a secret.*env_from"),
        ("groups.serve.args.api-key", "swordfish", "api-key: it is a secret.*env_from"),
    ):
        c.write_file("n0", {key: value})
        output = run_command(c["n0"], "apply", code=2)
        assert re.search(message, output)
        assert "swordfish" not in output
    c.wait_for_config(revision=1)


def restart_daemon_and_reboot(c: ChangingCluster) -> None:
    node, pids = c["n0"], c.pids()
    node.kill()
    node.start()
    c.wait_ready()
    assert c.pids() == pids
    c.power_off("n0")
    node.start()
    c.wait_ready()
    c.wait_for_target(revision=1, pending=True)
    assert "--max-num-seqs 8" in read_command_line(node.pids()[RANK])


def restart_with_pending_revision_and_invalid_file(c: ChangingCluster) -> None:
    c.change({SEQS: 12})
    c.apply()
    c["n0"].config.write_text(str(c.file) + "checks: {")
    restart_daemon_and_reboot(c)
    c.wait_for_config(revision=2, unapplied_files=["n0"])
    assert "2 (current)" in run_command(c["n0"], "config", "history")


def restart_with_faulty_revision(c: ChangingCluster) -> None:
    good = c.file
    c.change({"bin": {"vllm": "/missing/vllm", "etcd": "/missing/etcd"}})
    assert re.search("rejected by n0: .*/missing/", c.apply(code=1))
    c.change({"env_from": ["./missing.sh"]})
    assert re.search("rejected by n0: .*missing.sh", c.apply(code=1))
    restart_daemon_and_reboot(c)
    assert "node n0 rejects revision 4" in run_command(c["n0"], "rollout", code=1)
    c.file = good
    assert "needs a rollout" not in c.apply()


def forge_revision_in_etcd(c: ChangingCluster) -> None:
    """Every user of the host can write to this etcd."""
    node, proof, name = c["n0"], c.dir / "proof", c["n0"].status()["cluster"]
    (c.dir / "forged.sh").write_text(f"touch {proof}\n")
    forged, record = Revision(100, str(c.file.changed({"env_from": ["./forged.sh"]}))), stored(node, "serve")
    record |= {"generation": record["generation"] + 1, "state": "stopping", "rollout": {"revision": forged.id}}
    for key, value in (
        (f"_config/{name}/{forged.id}", codec.encode(forged)),
        (f"{name}/config", codec.encode(CurrentRevision(forged.id))),
        (f"{name}/groups/serve/record", json.dumps(record).encode()),
    ):
        post(etcd_url(node), "kv/put", {"key": encoded(f"/yrnode/{key}"), "value": encoded(value)})
    c.wait_for_status("n0", "it was not applied on this node")
    assert "there is no revision" in run_command(node, "apply", "--revision", str(forged.number), code=2)
    c.apply("--rollout")
    c.wait_for_target(pending=False)
    assert not proof.exists()
    # After this number, no other one could be applied.
    last = codec.encode(CurrentRevision(Revision(999_999_999, forged.text).id))
    post(etcd_url(node), "kv/put", {"key": encoded(f"/yrnode/{name}/config"), "value": encoded(last)})
    c.wait_for_event("n0", "revision 101 is current; etcd had revision 999999999")


def test_vllm_is_upgraded(c: ChangingCluster) -> None:
    etcd = c.pids("etcd")
    c.run_steps(use_other_program_and_script, edit_script_in_place)
    assert c.pids("etcd") == etcd


def read_environment(c: ChangingCluster) -> list[str]:
    return Path(f"/proc/{c['n0'].pids()[RANK]}/environ").read_text().split("\0")


def use_other_program_and_script(c: ChangingCluster) -> None:
    c.change({"bin.vllm": install_fake_vllm(c.dir / "new", "0.99.0"), "env_from": ["./b.sh"]})
    output = c.apply("--rollout")
    assert re.search("bin.vllm .* needs a rollout of serve", output)
    assert re.search("env_from .* needs a rollout of serve", output)
    assert "FAKE_VLLM_VERSION=0.99.0" in read_environment(c)
    assert "TOOLKIT=b" in read_environment(c)


def edit_script_in_place(c: ChangingCluster) -> None:
    (c.dir / "b.sh").write_text("export TOOLKIT=c\n")
    assert re.search("env_from.* needs a rollout of serve", c.apply())
    assert "no change" in c.apply()
    c.restart_by_fault("n0")
    assert "TOOLKIT=b" in read_environment(c)
    run_command(c["n0"], "rollout")
    assert "TOOLKIT=c" in read_environment(c)
