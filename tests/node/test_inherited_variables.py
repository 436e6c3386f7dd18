"""An invalid variable in the cluster file or in a script of `env_from` is rejected with its line."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import yaml

from tests.support.cluster_file import node_file
from tests.support.commands import call_yrnode
from tests.support.node import RunningNode, yrnode
from tests.support.revisions import change_file

LINK = "tcp://10.0.0.2:8000"


@pytest.fixture
def node() -> Iterator[RunningNode]:
    with yrnode(node_file(ranks=1), start=False) as node:
        yield node


@pytest.mark.parametrize("key", ["env", "nodes.n0.env", "groups.serve.env", "groups.serve.nodes.n0.env"])
@pytest.mark.parametrize(("name", "value"), [("ETCD_NAME", "x"), ("ETCDCTL_API", 3), ("VLLM_PORT", LINK)])
def test_an_invalid_variable_in_the_cluster_file_is_rejected_with_its_line(
    node: RunningNode, key: str, name: str, value: object
) -> None:
    # In block style, the variable is not on the line of its mapping.
    text = yaml.safe_dump(dict(node_file(ranks=1).changed({key: {name: value}})))
    node.config.write_text(text)
    number = next(n for n, line in enumerate(text.splitlines(), 1) if name in line)
    for verb in ("check", "run"):
        done = call_yrnode(verb, "--config", node.config)
        assert done.returncode == 2, done
        (line,) = done.stderr.strip().splitlines()
        assert line.startswith(f"{node.config}:{number}: {key}.{name}: "), line
    assert node.left() == []
    assert [p.name for p in node.dir.iterdir()] == [node.config.name]


def test_an_invalid_variable_of_a_script_is_rejected_with_its_line(node: RunningNode) -> None:
    script = node.dir / "set.sh"
    script.write_text(f"# of the platform\nexport VLLM_PORT={LINK}\n")
    change_file(node, {"env_from": ["./set.sh"]})
    for verb in ("check", "run"):
        done = node.cli(verb)
        assert done.returncode == 2, done
        (line,) = done.stderr.strip().splitlines()
        assert line.startswith(f'env_from: {script}:2: VLLM_PORT is "{LINK}"')
    assert node.left() == []
