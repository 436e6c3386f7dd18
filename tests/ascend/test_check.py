"""`yrnode check` rejects what the real releases reject, with the same cause."""

import json
import re
from dataclasses import replace

import pytest

from tests.support.ascend import EXAMPLES, WITHOUT_BACKEND, create_lab, list_named_releases, render
from tests.support.ascend_cluster import build_cluster_file, build_group, running
from tests.support.cluster_file import STORE
from yrnode.config.load import load_cluster
from yrnode.model.versions import parse_version
from yrnode.programs import specs
from yrnode.programs.base.preflight.finding import PreflightContext
from yrnode.programs.vllm.preflight.vllm_flags import check_ranks

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1800)]
OLD_MODULE = "vllm_ascend.distributed.mooncake_connector"


def build_file(lab, groups, **settings):
    """All groups have the dense model, and their own ports and devices on n0."""
    built = {}
    for index, (name, own) in enumerate(groups.items()):
        keys = {"ranks": {"n0": 1}, "port": 6600 + 10 * index, **own}
        count = keys["ranks"]["n0"] * keys.get("tensor_parallel", 1)
        first = sum(len(group["devices"]["n0"]) for group in built.values())
        built[name] = build_group(lab, model="dense", devices={"n0": list(range(first, first + count))}, **keys)
    has_store = any("ascend_store" in group.get("kv_connector", {}) for group in groups.values())
    return build_cluster_file(lab, built, cache=has_store, **settings)


def build_pair(prefill, decode, kv_port, *, decode_size=1, **mooncake):
    connectors = [{"mooncake": {"kv_port": port, **mooncake}} for port in (kv_port, kv_port + 100)]
    return {
        prefill: {"role": "producer", "peer": decode, "kv_connector": connectors[0]},
        decode: {"role": "consumer", "peer": prefill, "kv_connector": connectors[1], "tensor_parallel": decode_size},
    }


def run_check(file, *options):
    """Return the exit code, the findings by name, and standard error."""
    with running(file, 1, start=False) as cluster:
        done = cluster.nodes["n0"].cli("check", "-o", "json", *options, timeout=600)
    assert done.returncode in (0, 1), done.stderr
    return done.returncode, {finding["name"]: finding for finding in json.loads(done.stdout)["checks"]}, done.stderr


def probe_file(lab, file, directory):
    """The lab's error for the first rank of each group, without its type and place."""
    (directory / "cluster.yaml").write_text(str(file))
    results = lab.probe([render(directory / "cluster.yaml", directory)], level=2, model="dense", ranks=["rank/*/0"])
    pattern = r"^\w+: (1 validation error for \w+ (Value error|Assertion failed), )?| \[type=.*| \(\w+\.py:\d+\)$"
    return {result["rank"].split("/")[1]: re.sub(pattern, "", result["error"] or "") for result in results}


def test_check_rejects_what_the_lab_rejects(lab, tmp_path):
    groups = {
        "external": {"ranks": {"n0": 2}},
        "headless": {"ranks": {"n0": 2}, "mode": "headless"},
        "long": {"args": {"max-model-len": 1_000_000}},
        "store": {"kv_connector": STORE},
        **build_pair("stale-p", "stale-d", 36000, module_path=OLD_MODULE),
        **build_pair("small-p", "large-d", 37000, decode_size=2),
    }
    file = build_file(lab, groups)
    causes = probe_file(lab, file, tmp_path)
    code, found, errors = run_check(file)
    assert code == 1
    assert errors.startswith("waiting for vLLM to check external, headless")
    accepted = {"headless", "external", "stale-p", "stale-d"} if lab.release == "0.18.0" else {"headless", "store"}
    assert {name for name, cause in causes.items() if not cause} == accepted, causes

    # The backend is one finding for all groups.
    backend = [f for name, f in found.items() if name.startswith("vllm-ascend") and f["severity"] == "blocker"]
    assert ["no yuanrong backend" in f["message"] for f in backend] == [True] * (lab.release == WITHOUT_BACKEND)
    for name, cause in (causes | {"store": ""}).items():
        finding = found[f"vLLM for {name}"]
        assert finding["severity"] == ("blocker" if cause else "good"), finding
        assert cause in finding["message"]
    if lab.release != "0.18.0":
        assert "Non-MoE models do not support external data parallel" in causes["external"]
        assert f"No module named '{OLD_MODULE}'" in causes["stale-p"]
        assert "mode: headless" in found["vLLM for external"]["advice"]
        assert "remove groups.stale-p.kv_connector.mooncake.module_path" in found["vLLM for stale-p"]["advice"]


def test_the_published_backend_needs_only_the_plugin(lab):
    router = {"node": "n0", "script": str(lab.proxy), "groups": ["a", "b"], "user": "root"}
    file = build_file(lab, {name: {"kv_connector": STORE} for name in "ab"}, router=router, env=lab.device_env)
    code, found, errors = run_check(file, "--quick")
    assert found["router's imports"]["severity"] == "good"
    assert found["datasystem's device plug-in"]["severity"] == "good"
    if lab.release == WITHOUT_BACKEND:
        assert "0001-Implement-yuanrong-backend.patch" in found["vllm-ascend"]["advice"]
        return
    assert code == 0, errors
    code, _, errors = run_check(file.changed({"env.VLLM_PLUGINS": "ascend"}), "--quick")
    assert code == 0, errors


def test_an_example_is_accepted_by_its_releases_and_gets_the_cause_of_any_other(lab, tmp_path):
    examples = [example for example in EXAMPLES if example.name.startswith("glm5-")]
    ranks = {(path, node.specs[0].group): node.specs[0] for path in examples for node in list_nodes(lab, path)}
    checks = dict(zip(ranks, check_ranks(list(ranks.values())), strict=True))
    others = [render(example, tmp_path) for example in examples if lab.release not in list_named_releases(example)]
    errors = {(r["render"], r["rank"].split("/")[1]): r["error"] for r in lab.probe(others, ranks=["rank/*/0"])}
    for (example, group), check in checks.items():
        print(example.name, group, check.result.value, check.detail)
        if error := errors.get((example.stem, group)):
            assert check.result.value == "rejected"
            assert check.detail
            assert all(part in error for part in check.detail.split(": ")), error
        else:
            assert (check.result.value, check.stage.name, check.detail) == ("accepted", "CONNECTORS", "")


def test_check_asks_the_release_about_variables_switches_and_the_driver(lab, tmp_path):
    lab = create_lab(lab.release, tmp_path / "own")
    (tmp_path / "version.info").write_text("Version=25.5.0\n")
    (worker,) = lab.site_packages.glob("vllm_ascend/**/ascend_store/pool_worker.py")
    worker.write_text(worker.read_text().replace("/usr/local/Ascend/driver", str(tmp_path)))
    env = {"VLLM_ASCEND_BALANCE_SCHEDULING": "0", "VLLM_ENGINE_READY_TIMEOUT_S": "900", "VLLM_USE_V1": "1"}
    args = dict.fromkeys(("enable-prefix-caching", "enforce-eager", "swa-bounded-replay"), False)
    groups = {"serve": {"env": env, "args": args, "kv_connector": STORE}}
    groups["decode"] = {"role": "consumer", "kv_connector": STORE}
    groups["old-key"] = {"kv_connector": {"ascend_store": {"extra": {"consumer_is_to_load": True}}}}
    _, found, _ = run_check(build_file(lab, groups))
    is_new = parse_version(lab.release) >= (0, 35, 0)
    ignores_balance = parse_version(lab.release) >= (0, 30, 0)
    assert found["variables of vLLM"]["message"].endswith(
        f"ignores {'VLLM_ASCEND_BALANCE_SCHEDULING, ' * ignores_balance}VLLM_USE_V1"
    )
    assert {name for name in found if name.removesuffix(" for serve") in args} == (
        {"swa-bounded-replay for serve"} if is_new else set()
    )
    assert found["vLLM for serve"]["severity"] == "good"
    assert ("requires HDK 26.1.0" in found["vLLM for decode"]["message"]) == is_new
    assert ("replaced by enable_lookup" in found["vLLM for old-key"]["message"]) == is_new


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


@pytest.mark.one_release
def test_only_certain_errors_are_blockers(lab, tmp_path):
    draft = {"method": "draft_model", "model": "someone/draft", "num_speculative_tokens": 1}
    groups = {
        "named": {},
        "draft": {"args": {"speculative-config": draft}},
        "parser": {"args": {"enable-auto-tool-choice": True, "tool-call-parser": "none"}},
        "backend": {"kv_connector": {"ascend_store": {"backend": "other"}}},
        # The unknown variable must not reach the other groups of the import.
        "variable": {"env": {"VLLM_UNKNOWN": "1"}, "args": {"fail-on-environ-validation": True}},
        "plain": {"args": {"fail-on-environ-validation": True}},
    }
    file = build_file(lab, groups).changed({"groups.named.model": "someone/model"})
    _, found, _ = run_check(file)
    severities = {name: found[f"vLLM for {name}"]["severity"] for name in groups}
    expected = dict.fromkeys(groups, "blocker") | {"named": "not here", "draft": "warning", "plain": "good"}
    assert severities == expected, found
