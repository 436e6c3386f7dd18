"""While a node runs 0.2.0, no revision gets a reading that this node lacks."""

import json

import pytest

from tests.support.cluster_file import cluster_file
from tests.support.releases import VERSION_0_2_0
from tests.support.revisions import apply_edit, edit_file, get_target, run_command
from tests.upgrade.upgraded_node import start_old_cluster
from yrnode import __version__

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("quick_commands")]

SECRET = "-abc12345"
SCRIPT = 'echo "word $0, then $2"; exec sleep 600'
SERVICES = f"services: {{s: {{nodes: [n0, n1], argv: [sh, -c, '{SCRIPT}', True, --requirepass, {SECRET}]}}}}\n"
KEPT = "services.s.argv[3]: this file is still interpreted as in yrnode 0.2.0"


def list_words(cluster):
    logs = (node.home.with_name("log") / "service-s.log" for node in cluster.nodes.values())
    return [log.read_text().rpartition("word ")[2].partition(",")[0] for log in logs]


def test_the_third_reading_waits_for_the_last_node():
    with start_old_cluster(cluster_file(2), 2, VERSION_0_2_0, SERVICES) as cluster:
        first, second = cluster["n0"], cluster["n1"]
        pids = cluster.pids()
        first.upgrade()
        assert "no change" in run_command(first, "apply")
        # 0.2.0 has not recognized the secret, and has stored it.
        output = apply_edit(first, "groups:", "groups: # edited")
        assert (KEPT in output, "it is a secret" in output, SECRET in output) == (True, True, False)
        assert "it is a secret" in apply_edit(first, SECRET, "-other12345", code=2)
        edit_file(first, "-other12345", SECRET)
        assert [node.status()["config"]["revision"] for node in (first, second)] == [2, 2]

        second.upgrade()
        cluster.wait("the version", lambda: first.status()["versions"]["reached"] == __version__)
        assert "no change" in run_command(first, "apply", "--rollout")
        assert not get_target(first, "service/s")["pending"]
        assert (cluster.pids(), list_words(cluster)) == (pids, ["true", "true"])

        assert "yrnode 0.2.0 interprets it differently" in apply_edit(first, "# edited", "# again", "--rollout")
        cluster.wait("the new word", lambda: list_words(cluster) == ["True", "True"])
        shown = [first.cli(*words.split()) for words in ("render", "status -o json", "config show", "logs service/s")]
        assert "then ***" in shown[-1].stdout
        assert SECRET not in json.dumps([(done.stdout, done.stderr) for done in shown])
