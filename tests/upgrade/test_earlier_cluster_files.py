"""A cluster file that 750b868 accepts is accepted today, and has the same values, commands and environments."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from tests.support.pages import ROOT
from tests.support.releases import FORMAT_2, build_release
from tests.upgrade.file_variants import BASE, PAIR, ROUTER, format_file, list_variants
from yrnode import __version__
from yrnode.config.load import parse_cluster_file
from yrnode.model.revision import Revision
from yrnode.node.revisions.rendering import LoadedRevision, render_layouts

pytestmark = pytest.mark.timeout(400)

FIRST_MODULE = "vllm_ascend.distributed.mooncake_connector"


@pytest.fixture(scope="module")
def source():
    return build_release(FORMAT_2).parent / "source"


@pytest.fixture(scope="module")
def files(source, tmp_path_factory):
    """The texts that 750b868 accepts, each with what 750b868 and this version make of it."""
    pages = "".join(page.read_text() for page in sorted(source.glob("docs/*.md")))
    published = [file.read_text() for file in sorted(source.glob("config/*.yaml"))]
    published += re.findall(r"^```yaml\n(cluster:.*?)^```", pages, re.MULTILINE | re.DOTALL)
    texts = published + list_variants()
    file = tmp_path_factory.mktemp("files") / "texts.json"
    file.write_text(json.dumps(texts))
    old = render_files(source.parent / "bin" / "python", source, file)
    new = render_files(sys.executable, ROOT, file)
    accepted = [found for found in zip(texts, old, new, strict=True) if "error" not in found[1]]
    assert [text for text, _, _ in accepted[: len(published)]] == published
    assert len(accepted) > 0.7 * len(texts)
    return accepted


def render_files(python, source, file):
    """The directories of the installation are replaced, because each version names its own."""
    command = [python, "-I", Path(__file__).with_name("render_files.py"), file]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=300).stdout
    return json.loads(output.replace(str(Path(python).parent), "BIN").replace(str(source), "SOURCE"))


def list_leaves(value, path=()):
    if isinstance(value, dict) and value:
        return {
            leaf: found for key, child in value.items() for leaf, found in list_leaves(child, (*path, key)).items()
        }
    return {path: value}


def sort_devices(command):
    """CANN finds no NPU unless the numbers are ascending."""
    env = dict(command["env"])
    if devices := env.get("ASCEND_RT_VISIBLE_DEVICES"):
        env["ASCEND_RT_VISIBLE_DEVICES"] = ",".join(sorted(devices.split(","), key=int))
    return {**command, "env": env}


ADDED_FLAG = "--enable-mfu-metrics"


def apply_changes(text, name, old, address):
    """Return the command of 750b868 with all changes that were made since."""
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
    return sort_devices({"argv": argv, "env": env})


def test_all_files_are_still_accepted(files):
    assert {text: new["error"] for text, _, new in files if "error" in new} == {}


def test_the_files_have_all_keys_of_the_release(files, source):
    keys = set(re.findall(r"^\| `(\w+)` \|", (source / "docs" / "cluster-file.md").read_text(), re.MULTILINE))
    keys -= {"etcd", "worker", "rank", "router"}
    assert len(keys) > 60
    assert keys - {key for text, _, _ in files for key in re.findall(r"(\w+):", text)} == set()


def test_values_keep_their_meaning(files):
    new_defaults = {"module_path": FIRST_MODULE, "python": ["python3"]}
    for text, old, new in files:
        values = list_leaves(new["values"])
        for path, value in list_leaves(old["values"]).items():
            has_new_default = values[path] is None and new_defaults.get(path[-1]) == value
            assert values[path] == value or has_new_default, f"{path} in\n{text}"


def test_commands_and_environments_stay_the_same(files):
    for text, old, new in files:
        assert new["commands"].keys() == old["commands"].keys()
        for name, command in old["commands"].items():
            address = old["values"]["nodes"][name.rpartition(" on ")[2]]["address"]
            found = new["commands"][name]
            assert (ADDED_FLAG in found["argv"]) == name.startswith("rank/")
            found = {**found, "argv": [word for word in found["argv"] if word != ADDED_FLAG]}
            assert found == apply_changes(text, name, command, address), f"{name} of\n{text}"


def test_a_group_with_a_node_of_the_release_starts_as_that_node_does(files):
    for text, old, new in files:
        assert new["earlier_commands"] == {name: sort_devices(found) for name, found in old["commands"].items()}, text


def test_stored_revisions_differ_only_where_they_did(files):
    """A rollout is pending where the digests of two revisions differ. Saved start times have them too."""
    for text, old, new in files:
        assert new["digests"] == old["digests"], text


@pytest.mark.parametrize(("version", "pending"), [("0.1.0", set()), (__version__, {"p", "router"})])
def test_an_earlier_default_is_a_change_only_if_this_version_applies_it(version, pending):
    def load_revision(number, settings):
        text = format_file(BASE | PAIR | ROUTER | settings)
        cluster = parse_cluster_file(text.encode(), "cluster.yaml", Path("/")).cluster
        return LoadedRevision(Revision(number, text, version=version), cluster)

    running = load_revision(1, {"bin.python": "python3", "groups.p.kv_connector.mooncake.module_path": FIRST_MODULE})
    current = load_revision(2, {})
    old = render_layouts(running, current).digests
    new = render_layouts(current, current).digests
    assert {target for target in ("p", "d", "cache", "router", "etcd") if old[target] != new[target]} == pending
