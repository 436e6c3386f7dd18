"""The real releases accept the servers and sample proxies of each imported kind of deployment."""

import json
import subprocess

import pytest

from tests.support.ascend import PROXY, build_env
from tests.support.deployments import KINDS, import_deployment, run_command

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]
# The lab has neither Ray nor UCM. The store can have the role kv_both too.
LAB_KINDS = [kind for kind in KINDS if kind != "ray"]
WITHOUT_UCM = {"UCMConnector": "AscendStoreConnector"}
PARSE_COMMAND_LINES = """
import json, runpy, sys
parse_args = runpy.run_path(sys.argv[1])["parse_args"]
for sys.argv in json.load(sys.stdin):
    print("port", parse_args().port)
"""


@pytest.fixture(scope="module")
def renders(tmp_path_factory):
    """A file for each kind."""
    directory = tmp_path_factory.mktemp("kinds")
    for kind in LAB_KINDS:
        nodes = run_command("render", "--all", "--config", import_deployment(kind, directory, WITHOUT_UCM))
        (directory / f"{kind}.json").write_text(json.dumps(nodes))
    return [directory / f"{kind}.json" for kind in LAB_KINDS]


def list_components(render, tier):
    components = [component for node in json.loads(render.read_text()) for component in node["components"]]
    return [component for component in components if component["tier"] == tier]


def test_every_server_is_accepted(lab, renders):
    results = lab.probe(renders)
    errors = [(result["render"], result["rank"], result["error"]) for result in results if result["error"]]
    # The lab has no multimodal model, which 0.35 demands for an encoder.
    assert [error for error in errors if not ("encoder" in error[1] and "multimodal model" in error[2])] == []
    expected = [(render.stem, rank["name"]) for render in renders for rank in list_components(render, "engine")]
    assert [(result["render"], result["rank"]) for result in results] == expected
    assert {kind for kind, _ in expected} == set(LAB_KINDS)


def test_the_sample_proxy_accepts_its_flags(lab, renders):
    routers = [router["argv"][1:] for render in renders for router in list_components(render, "router")]
    command_lines = json.dumps([argv for argv in routers if argv[0].endswith(f"/{PROXY}")])
    words = [lab.python, "-c", PARSE_COMMAND_LINES, lab.proxy]
    done = subprocess.run(words, input=command_lines, capture_output=True, text=True, env=build_env(), check=False)
    assert (done.returncode, done.stdout.count("port 7000\n")) == (0, 3), done.stderr
