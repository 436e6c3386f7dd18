"""What mypy cannot see of the checks' `params`: which check gets which of them, and the keys of `get`."""

import re
from typing import get_type_hints

from pydantic import TypeAdapter
from typing_extensions import is_typeddict

from docs.reference import DSCLI_OF_EACH_GENERATION
from tests.node.revisions.two_revisions import load
from tests.programs.checks.conftest import create_context
from tests.support.pages import ROOT
from yrnode.config.load import read_cluster_file
from yrnode.model import check_params
from yrnode.programs import health_checks, specs

NOT_DAEMON = {"deploy", "importer", "collect", "demo", "fake_vllm"}


def list_example_checks():
    examples = [read_cluster_file(path).cluster for path in sorted((ROOT / "config").rglob("*.yaml"))]
    # No example has an API key, or a relay in front of another router.
    changes = {"router.relay": True, "env": {"VLLM_API_KEY": "a-key"}}
    further = [load(1, changes | {"bin.dscli": str(dscli)}).cluster for dscli in DSCLI_OF_EACH_GENERATION]
    stages = {"router.groups": None, "router.prefill": "blue", "router.decode": "green"}
    further.append(load(1, changes | stages | {"router.kind": "layerwise-proxy", "router.script": "/p.py"}).cluster)
    for cluster in (*examples, *further):
        for node in cluster.nodes:
            for spec in specs.build_specs(specs.create_host(cluster, node, {}, scripts=())):
                yield from ((spec.kind, check) for check in spec.checks if check.off_reason is None)


async def test_each_check_of_the_examples_gets_the_params_that_it_declares():
    context = create_context()
    seen = set()
    for kind, spec in list_example_checks():
        declared = get_type_hints(type(health_checks.create_check(kind, spec, context)))["params"]
        TypeAdapter(declared).validate_python(spec.params, strict=True)
        seen.add(f"{kind}.{spec.name}")
    # No example has sleep mode or several models.
    assert seen >= health_checks.list_checks().keys() - {"rank.sleep", "router.models"}


def test_optional_keys_that_are_read_are_declared():
    declared = {key for kind in vars(check_params).values() if is_typeddict(kind) for key in kind.__annotations__}
    source = "".join(path.read_text() for path in (ROOT / "yrnode").rglob("*.py") if not NOT_DAEMON & set(path.parts))
    read = re.findall(r'(?:params|Params\))\.get\("(\w+)"|"(\w+)" in self\.params', source)
    assert set() < {by_get or by_in for by_get, by_in in read} <= declared
