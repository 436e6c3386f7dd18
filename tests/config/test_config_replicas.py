"""Several groups behind one router must be interchangeable."""

import re
from pathlib import Path

import pytest

from tests.config.stored_text import parse_stored
from yrnode.config.load import ClusterFile, load_cluster, parse_cluster_file
from yrnode.config.routed_groups import build_router_layout
from yrnode.model.errors import UsageError
from yrnode.model.layout import RouterLayout
from yrnode.model.revision import FIRST_READING, SECOND_READING

BOTH = "kind: vllm-router, groups: [a, b]"


def load_layout(directory: Path, second_group: str, router: str) -> RouterLayout:
    text = "cluster: c\nnodes: {n0: {address: 10.0.0.1}, n1: {address: 10.0.0.2}}\ngroups:\n"
    text += f"  a: {{ranks: {{n0: 1}}, model: m}}\n  b: {{ranks: {{n1: 1}}, {second_group}}}\n"
    (directory / "c.yaml").write_text(text + (router and f"router: {{node: n0, {router}}}\n"))
    return build_router_layout(load_cluster(directory / "c.yaml"))


@pytest.mark.parametrize(
    ("router", "expected"),
    [
        ("", RouterLayout()),
        (BOTH, RouterLayout(("n0",), ("a", "b"), (("a", "b"),))),
        ("script: /p.py, groups: [b, a]", RouterLayout(("n0",), ("b", "a"), (("b", "a"),))),
        ("kind: vllm-router, groups: [b]", RouterLayout(("n0",), ("b",))),
        ("kind: vllm-router, prefill: a, decode: b", RouterLayout(("n0",), ("a", "b"), decode=("b",))),
    ],
)
def test_only_several_groups_are_replicas(router: str, expected: RouterLayout, tmp_path: Path) -> None:
    assert load_layout(tmp_path, "model: newer, args: {served-model-name: m}", router) == expected


@pytest.mark.parametrize(
    ("group", "router", "message"),
    [
        ("model: other", "script: /p.py, groups: [a, b]", "router.groups[1]: b and a differ in served-model-name"),
        ("model: m, args: {served-model-name: [m, x]}", BOTH, "differ in served-model-name"),
        ("model: m, env: {VLLM_API_KEY: secret}", BOTH, "differ in api-key"),
        ("model: m, nodes: {n1: {args: {api-key: secret}}}", BOTH, "differ in api-key"),
        ("model: m, restart_with: [a]", BOTH, "b cannot serve while a restarts"),
        ("model: m, kv_connector: {mooncake: {}}", BOTH, "cannot serve alone"),
        ("model: m", "kind: vllm-router, groups: [a, a]", "a is listed twice"),
        ("model: m", "kind: vllm-router, groups: [a, x]", "there is no group x"),
        ("model: m", f"{BOTH}, prefill: a, decode: b", "set kind: relay"),
        ("model: m", "script: /p.py, groups: [a]", "needs prefill and decode, or several groups"),
    ],
)
def test_unsuitable_groups_are_rejected(group: str, router: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=re.escape(message)) as error:
        load_layout(tmp_path, group, router)
    assert "secret" not in str(error.value)


SLASH = "b and a serve two models, because vLLM keeps a trailing slash in the name; use the same spelling"
PROXY = "script: /p.py, groups: [a, b]"


def read_models(first: str, second: str, router: str, stored_reading: str | None = None) -> ClusterFile:
    text = f"""cluster: c
nodes: {{n0: {{address: 10.0.0.1}}, n1: {{address: 10.0.0.2}}}}
groups:
  a: {{ranks: {{n0: 1}}, model: {first}}}
  b: {{ranks: {{n1: 1}}, model: {second}}}
router: {{node: n0, {router}}}
"""
    if stored_reading:
        return parse_stored(text, stored_reading)
    return parse_cluster_file(text.encode(), "c.yaml", Path("/"))


@pytest.mark.parametrize("models", [("/m", "/m/"), ("/m/", "/m")])
def test_only_a_stored_text_has_an_earlier_reading_in_which_it_is_valid(models: tuple[str, str]) -> None:
    assert build_router_layout(read_models(*models, PROXY, FIRST_READING).cluster).replicas == ("a", "b")
    with pytest.raises(UsageError, match=SLASH):
        read_models(*models, PROXY)


@pytest.mark.parametrize("models", [("org/m", "org/m/"), ("org/m/", "org/m")])
def test_the_sample_proxy_names_a_last_slash_as_the_difference(models: tuple[str, str]) -> None:
    with pytest.raises(UsageError) as error:
        read_models(*models, PROXY)
    assert error.value.lines == (f"c.yaml:6: router.groups[1]: {SLASH}",)


@pytest.mark.parametrize("router", [BOTH, "script: /p.py, prefill: a, decode: b"])
def test_a_valid_file_with_that_difference_gets_a_warning(router: str) -> None:
    (difference,) = read_models("/m", "/m/", router).warnings
    assert difference == f"c.yaml:5: groups.b.model: {SLASH}"


@pytest.mark.parametrize(
    ("second", "reading"), [("/m/, args: {served-model-name: /m}", SECOND_READING), ("/m/", FIRST_READING)]
)
def test_a_last_slash_that_is_not_served_leaves_them_replicas(second: str, reading: str) -> None:
    found = read_models("/m", second, PROXY, reading)
    assert build_router_layout(found.cluster).replicas == ("a", "b")
    assert not any(SLASH in warning for warning in found.warnings)
