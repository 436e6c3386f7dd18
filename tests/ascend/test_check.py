"""`yrnode check` rejects what the real releases reject, with the same cause, and its cure works."""

import json
import re
import subprocess
from dataclasses import replace

import pytest

from tests.support import netns
from tests.support.ascend import ROOT, WITHOUT_BACKEND, create_lab
from tests.support.ascend_cluster import RANK_PORT, build_cluster_file, build_group, running
from tests.support.node import BIN
from yrnode.config.load import load_cluster
from yrnode.preflight.finding import PreflightContext
from yrnode.programs import specs
from yrnode.programs.vllm.preflight.vllm_flags import check_ranks
from yrnode.programs.vllm.preflight.yuanrong_backend import check_yuanrong_backend

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
OLD_MODULE = "vllm_ascend.distributed.mooncake_connector"
STORE = {"ascend_store": {}}


def build_file(lab, groups, more=""):
    """All groups have the dense model, and their own ports and devices on n0."""
    built = {}
    for index, (name, own) in enumerate(groups.items()):
        keys = {"ranks": {"n0": 1}, "port": 6600 + 10 * index, **own}
        count = keys["ranks"]["n0"] * keys.get("tensor_parallel", 1)
        first = sum(len(group["devices"]["n0"]) for group in built.values())
        built[name] = build_group(lab, model="dense", devices={"n0": list(range(first, first + count))}, **keys)
    return build_cluster_file(lab, built, more=more)


def build_pair(prefill, decode, kv_port, *, decode_size=1, **mooncake):
    connectors = [{"mooncake": {"kv_port": port, **mooncake}} for port in (kv_port, kv_port + 100)]
    return {
        prefill: {"role": "producer", "peer": decode, "kv_connector": connectors[0]},
        decode: {"role": "consumer", "peer": prefill, "kv_connector": connectors[1], "tensor_parallel": decode_size},
    }


def run_check(text, *options):
    """Return the exit code, the findings by name, and standard error."""
    with running(text, 1, start=False) as cluster:
        done = cluster.nodes["n0"].cli("check", "-o", "json", *options, timeout=600)
    assert done.returncode in (0, 1), done.stderr
    return done.returncode, {finding["name"]: finding for finding in json.loads(done.stdout)["checks"]}, done.stderr


def probe_file(lab, text, directory):
    """The lab's error for the first rank of each group, without its type and place."""
    (directory / "cluster.yaml").write_text(text)
    words = [BIN / "yrnode", "render", "--all", "-o", "json", "--config", directory / "cluster.yaml"]
    render = directory / "render.json"
    render.write_bytes(subprocess.run(words, capture_output=True, check=True, timeout=60).stdout)
    results = lab.probe([render], level=2, model="dense", ranks=["rank/*/0"])
    pattern = r"^\w+: (1 validation error for \w+ (Value error|Assertion failed), )?| \[type=.*| \(\w+\.py:\d+\)$"
    return {result["rank"].split("/")[1]: re.sub(pattern, "", result["error"] or "") for result in results}


@pytest.mark.ci
def test_check_rejects_what_the_lab_rejects(lab, tmp_path):
    groups = {
        "external": {"ranks": {"n0": 2}},
        "headless": {"ranks": {"n0": 2}, "mode": "headless"},
        "long": {"args": {"max-model-len": 1_000_000}},
        "store": {"kv_connector": STORE},
        **build_pair("stale-p", "stale-d", 36000, module_path=OLD_MODULE),
        **build_pair("small-p", "large-d", 37000, decode_size=2),
    }
    text = build_file(lab, groups)
    causes = probe_file(lab, text, tmp_path)
    code, found, errors = run_check(text)
    assert code == 1
    assert errors.startswith("waiting for vLLM to check external, headless")
    accepted = {"headless", "external", "stale-p", "stale-d"} if lab.release == "0.18.0" else {"headless"}
    assert {name for name, cause in causes.items() if not cause} == accepted

    # The backend is one finding for all groups. 0.18.0 fails on an assertion that it has one.
    cause = "no yuanrong backend" if lab.release == WITHOUT_BACKEND else causes["store"]
    assert found["vllm-ascend"]["severity"] == "blocker"
    assert cause in found["vllm-ascend"]["message"]
    for name, cause in (causes | {"store": ""}).items():
        finding = found[f"vLLM for {name}"]
        assert finding["severity"] == ("blocker" if cause else "good"), finding
        assert cause in finding["message"]
    if lab.release != "0.18.0":
        assert "mode: headless" in found["vLLM for external"]["advice"]
        assert "remove groups.stale-p.kv_connector.mooncake.module_path" in found["vLLM for stale-p"]["advice"]


@pytest.mark.ci
def test_the_examples_are_accepted_after_the_printed_cure(lab, tmp_path):
    lab = create_lab(lab.release, tmp_path / "own")
    router = {"node": "n0", "script": str(lab.proxy), "groups": ["a", "b"], "user": "root"}
    text = build_file(lab, {name: {"kv_connector": STORE} for name in "ab"}, f"router: {json.dumps(router)}\n")
    _, found, _ = run_check(text, "--quick")
    assert found["router's imports"]["severity"] == "good"
    if lab.release == WITHOUT_BACKEND:
        assert "0001-Implement-yuanrong-backend.patch" in found["vllm-ascend"]["advice"]
    else:
        for _ in range(2):
            subprocess.run(["sh", "-c", found["vllm-ascend"]["command"]], check=True, timeout=60)
        code, found, errors = run_check(text, "--quick")
        assert code == 0, errors

    contexts = [
        context for path in sorted((ROOT / "config").glob("glm5-*.yaml")) for context in list_nodes(lab, path)
    ]
    ranks = [context.specs[0] for context in contexts]
    checks = [(check.result.value, check.stage.name, check.detail) for check in check_ranks(ranks)]
    assert checks == [("accepted", "CONNECTORS", "")] * len(ranks)
    problems = {f.name for context in contexts for f in check_yuanrong_backend(context) if f.severity == "blocker"}
    assert problems == ({"vllm-ascend"} if lab.release == WITHOUT_BACKEND else set())


def list_nodes(lab, example):
    """The last node of each group with its ranks, as if the lab and its model were installed there."""
    cluster = load_cluster(example)
    for name, group in cluster.groups.items():
        host = specs.create_host(cluster, list(group.ranks)[-1], {}, scripts=())
        rank = next(spec for spec in specs.build_specs(host) if spec.group == name)
        argv = (str(lab.vllm), "serve", str(lab.get_model()), *rank.argv[len(rank.program) + 2 :])
        # With the same search paths, one import serves all examples.
        env = {key: value for key, value in rank.env.items() if not key.startswith("LD_")}
        yield PreflightContext(host, [replace(rank, argv=argv, env=env | {"PATH": "/usr/bin:/bin"})])


def test_only_certain_errors_are_blockers(lab, tmp_path):
    draft = {"method": "draft_model", "model": "someone/draft", "num_speculative_tokens": 1}
    groups = {
        "named": {},
        "draft": {"args": {"speculative-config": draft}},
        "parser": {"args": {"enable-auto-tool-choice": True, "tool-call-parser": "none"}},
        "backend": {"kv_connector": {"ascend_store": {"backend": "other"}}},
        # vllm-ascend rejects this variable with one NPU. It must not reach the other groups of the import.
        "variable": {"env": {"VLLM_ASCEND_ENABLE_FLASHCOMM1": "1"}},
        "plain": {},
    }
    text = build_file(lab, groups).replace(str(lab.get_model("dense")), "someone/model", 1)
    _, found, _ = run_check(text)
    severities = {name: found[f"vLLM for {name}"]["severity"] for name in groups}
    expected = dict.fromkeys(groups, "blocker") | {"named": "not here", "draft": "warning", "plain": "good"}
    assert severities == expected, found


def test_the_advice_for_a_dense_model_serves_and_a_check_does_not_disturb_it(lab):
    text = build_file(lab, {"serve": {"ranks": {"n0": 2}, "mode": "headless"}})
    with running(text, 1) as cluster:
        node = cluster.nodes["n0"]
        done = node.cli("check", timeout=600)
        assert done.returncode == 0, done.stdout
        assert "vLLM for serve: vLLM accepts its flags, configuration and connectors" in done.stdout
        assert node.chat(f"http://{netns.address(0)}:{RANK_PORT}") == "aaaa"
        assert "restarting" not in node.cli("events").stdout
