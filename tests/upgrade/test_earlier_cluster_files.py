"""A cluster file of an earlier release is accepted today, and has the same values, commands and environments."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.releases import (
    FORMAT_2,
    LAST_RELEASE,
    VERSION_0_2_0,
    VERSION_0_3_0,
    VERSION_0_4_0,
    VERSION_0_5_0,
    VERSIONS,
    build_release,
)
from tests.support.waiting import scale
from tests.upgrade.file_variants import (
    BASE,
    FIFTH_LAYOUTS,
    FOURTH_LAYOUTS,
    LAYOUTS,
    PAIR,
    ROUTER,
    SECOND_LAYOUTS,
    THIRD_LAYOUTS,
    format_file,
    list_combinations,
    list_variants,
)
from yrnode.config.load import parse_cluster_file
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import LoadedRevision, render_layouts

pytestmark = pytest.mark.timeout(400)

FIRST_MODULE = "vllm_ascend.distributed.mooncake_connector"
VARIANTS = {
    FORMAT_2: list_variants(LAYOUTS),
    VERSION_0_2_0: list_variants(SECOND_LAYOUTS) + list_combinations(40),
    VERSION_0_3_0: list_variants(THIRD_LAYOUTS),
    VERSION_0_4_0: list_variants(FOURTH_LAYOUTS),
    VERSION_0_5_0: list_variants(FIFTH_LAYOUTS),
}
each_release = pytest.mark.parametrize("release", VERSIONS)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """By release: the texts that it accepts, each with what that release and this version make of it."""
    file = tmp_path_factory.mktemp("files") / "revisions.json"
    return {release: compare_files(release, file) for release in VERSIONS}


def get_source(release):
    return build_release(release).parent / "source"


def compare_files(release, file):
    source = get_source(release)
    pages = "".join(page.read_text() for page in sorted(source.glob("docs/**/*.md")))
    published = [example.read_text() for example in sorted(source.glob("config/*.yaml"))]
    published += re.findall(r"^```yaml\n(cluster:.*?)^```", pages, re.MULTILINE | re.DOTALL)
    revisions = [{"text": text} for text in published + VARIANTS[release]]
    old = render_files(source.parent / "bin" / "python", source, revisions, file)
    old = [result for result in old if "error" not in result]
    texts = [result["stored"]["text"] for result in old]
    assert texts[: len(published)] == published
    assert len(texts) > 0.7 * len(revisions)
    new = render_files(sys.executable, ROOT, [result["stored"] for result in old], file)
    return list(zip(texts, old, new, strict=True))


def render_files(python, source, revisions, file):
    """The directories of the installation are replaced, because each version names its own."""
    file.write_text(json.dumps(revisions))
    command = [python, "-I", Path(__file__).with_name("render_files.py"), file]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=scale(300)).stdout
    return json.loads(output.replace(str(Path(python).parent), "BIN").replace(str(source), "SOURCE"))


def list_leaves(value, path=()):
    if isinstance(value, dict) and value:
        return {
            leaf: found for key, child in value.items() for leaf, found in list_leaves(child, (*path, key)).items()
        }
    return {path: value}


def correct_command(name, command):
    """Apply the corrections that wait for no other node."""
    if name.startswith("service/keepalived "):
        # A build without LVS reads it as another flag.
        return {**command, "argv": [word for word in command["argv"] if word != "--vrrp"]}
    env = dict(command["env"])
    # CANN finds no NPU unless the numbers are ascending.
    if devices := env.get("ASCEND_RT_VISIBLE_DEVICES"):
        env["ASCEND_RT_VISIBLE_DEVICES"] = ",".join(sorted(devices.split(","), key=int))
    return {**command, "env": env}


ADDED_FLAG = "--enable-mfu-metrics"


def apply_changes(text, name, old, address):
    """Return the command of 750b868 with the changes of 0.2.0."""
    if not name.startswith("rank/"):
        return old
    argv = old["argv"]
    env = dict(old["env"])
    # Current releases of vllm-ascend do not have this module.
    if FIRST_MODULE not in text or name.startswith("rank/d/"):
        argv = [word.replace(f',"kv_connector_module_path":"{FIRST_MODULE}"', "") for word in argv]
    argv = [word.replace(',"kv_connector_module_path":""', "") for word in argv]
    if "[VLLM_HOST_IP]" not in text or name.startswith("rank/d/"):
        env.setdefault("VLLM_HOST_IP", address)
    if ("--api-server-count", "2") in pairwise(argv):
        env["PROMETHEUS_MULTIPROC_DIR"] = env["VLLM_RPC_BASE_PATH"]
    return {"argv": argv, "env": env}


@each_release
def test_all_files_are_still_accepted(files, release):
    assert {text: new["error"] for text, _, new in files[release] if "error" in new} == {}


def test_the_files_have_all_keys_of_the_releases(files):
    page = get_source(LAST_RELEASE) / "docs" / "reference" / "cluster-file.md"
    keys = set(re.findall(r"^\| `(\w+)` \|", page.read_text(), re.MULTILINE))
    keys -= {"etcd", "worker", "rank", "router", "service"}
    texts = "".join(text for found in files.values() for text, _, _ in found)
    assert len(keys) > 60
    assert keys - set(re.findall(r"(\w+):", texts)) == set()


@each_release
def test_values_keep_their_meaning(files, release):
    new_defaults = {"module_path": FIRST_MODULE, "python": ["python3"]}
    for text, old, new in files[release]:
        values = list_leaves(new["values"])
        for path, value in list_leaves(old["values"]).items():
            has_new_default = values[path] is None and new_defaults.get(path[-1]) == value
            assert values[path] == value or has_new_default, f"{path} in\n{text}"


@each_release
def test_commands_and_environments_stay_the_same(files, release):
    for text, old, new in files[release]:
        assert new["commands"].keys() == old["commands"].keys()
        for name, command in old["commands"].items():
            address = old["values"]["nodes"][name.rpartition(" on ")[2]]["address"]
            found = new["commands"][name]
            expected = correct_command(name, command)
            if release == FORMAT_2:
                assert (ADDED_FLAG in found["argv"]) == name.startswith("rank/")
                found = {**found, "argv": [word for word in found["argv"] if word != ADDED_FLAG]}
                expected = apply_changes(text, name, expected, address)
            if "--disable-retries" in command["argv"] and release == VERSION_0_3_0:
                # Since 0.4.0, a vllm-router behind a relay has no circuit breaker.
                expected["argv"] = [*expected["argv"], "--disable-circuit-breaker"]
            if name.startswith("relay ") and release == VERSION_0_3_0:
                # Since 0.4.0, a relay waits for the rules of its guard, and may serve TLS.
                *words, settings = expected["argv"]
                added = {"awaits_rules": True, "has_tls": False}
                expected["argv"] = [*words, json.dumps(json.loads(settings) | added)]
            if name.startswith("worker ") and found != expected:
                # Since 0.4.0, the default timeout of a large worker is 2 s for each GB.
                argv = expected["argv"] = list(expected["argv"])
                flags = dict(pairwise(argv))
                assert flags["-t"] == "90"
                argv[argv.index("-t") + 1] = str(max(90, int(flags["--shared_memory_size_mb"]) // 512))
            assert found == expected, f"{name} of\n{text}"


@each_release
def test_a_group_with_a_node_of_the_release_starts_as_that_node_does(files, release):
    for text, old, new in files[release]:
        expected = {name: correct_command(name, found) for name, found in old["commands"].items()}
        assert new["earlier_commands"] == expected, text


@each_release
def test_stored_revisions_differ_only_where_they_did(files, release):
    """A rollout is pending where the digests of two revisions differ. Saved start times have them too."""
    for text, old, new in files[release]:
        assert new["digests"] == old["digests"], text


@pytest.mark.parametrize(("version", "pending"), [("0.1.0", set()), ("0.2.0", {"p", "router"})])
def test_an_earlier_default_is_a_change_only_if_a_later_version_applies_it(version, pending):
    def load_revision(number, settings):
        text = format_file(BASE | PAIR | ROUTER | settings)
        cluster = parse_cluster_file(text.encode(), "cluster.yaml", Path("/")).cluster
        return LoadedRevision(Revision(number, text, version=version), cluster)

    running = load_revision(1, {"bin.python": "python3", "groups.p.kv_connector.mooncake.module_path": FIRST_MODULE})
    current = load_revision(2, {})
    old = render_layouts(running, current).digests
    new = render_layouts(current, current).digests
    assert {target for target in ("p", "d", "cache", "router", "etcd") if old[target] != new[target]} == pending
