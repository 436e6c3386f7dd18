"""The tables in the manual's outputs, and that in its picture, have the column headings of the product."""

import re

import pytest

from tests.support.pages import ROOT, list_code_lines, list_pages
from yrnode.cli import cache, incidents, starts, status_tables
from yrnode.cli.table import format_title
from yrnode.features.requests import request_text, usage_text

NODE = "ANY-NODE"
GROUP = "ANY-GROUP"
"""In a heading of the product, these stand for the name of a node and for the names of any number of groups."""
_HEADING = re.compile(r"[A-Z][A-Z/_ -]{3,}\w*(  +[A-Z][\w/ -]*)+(  +\.\.\.)?")


def list_product_tables():
    """Return the titles of each table that a page may show. A page with another table needs its titles here."""
    node = {"state": "ready", "phases": {GROUP: "ready"}, "problems": []}
    status = {"at": "2026-01-01T00:00:00+00:00", "node": NODE, "groups": {}, "cluster_groups": {}}
    status |= {"routers": {}, "router_address": None, "config": {"spares": {"nodes": {}}}}
    with_group = {**status, "cluster_groups": {GROUP: {}}, "nodes": {NODE: node}, "peers": {}}
    tables = (
        *status_tables.list_traffic_tables(
            {"endpoints": [], "groups": {}, "missing_nodes": {}, "missing_logs": {}, "clients": None, "relays": {}}
        ),
        status_tables.build_group_table(status),
        status_tables.build_router_table(status),
        status_tables.build_node_table(with_group, [NODE]),
        status_tables.build_component_table(status, []),
        status_tables.build_weight_table(status),
        status_tables.build_check_table({}),
    )
    usage = *usage_text.MODEL_TITLES, *usage_text.SUM_TITLES
    others = cache.RATE_TITLES, incidents.TITLES, request_text.ATTEMPT_TITLES, usage, starts.TITLES
    return [*(table.columns for table in tables), *others]


def is_printed(heading):
    """Whether the product has this heading. One that ends in "..." may lack the last columns."""
    shown = "|".join(re.split("  +", heading))
    for titles in list_product_tables():
        printed = "|".join(map(format_title, titles))
        pattern = re.escape(printed).replace(re.escape(NODE), r"\w+").replace(re.escape(GROUP), ".+")
        if re.fullmatch(pattern, shown) or (shown.endswith("|...") and printed.startswith(shown.removesuffix("..."))):
            return True
    return False


def list_headings(text):
    return [line for line in map(str.strip, list_code_lines(text)) if _HEADING.fullmatch(line)]


@pytest.mark.parametrize("page", list_pages(), ids=lambda page: str(page.relative_to(ROOT)))
def test_each_table_has_the_headings_of_the_product(page):
    outdated = [heading for heading in list_headings(page.read_text("utf-8")) if not is_printed(heading)]
    assert outdated == [], "run make examples, or correct the page"


def test_a_renamed_a_missing_and_a_moved_column_are_detected():
    current = ["COMPONENTS OF n0  STATE  SINCE  DETAIL", "NODE  STATE  CACHE  SERVE  PROBLEMS", "CHECK  STATUS  ..."]
    outdated = [
        "LAST MINUTE  REQ/S  TOKENS/S  ERRORS/S  RUNNING  WAITING  FIRST TOKEN  PER TOKEN  KV CACHE",
        "GROUP  STATE  GENERATION  WAITS FOR",
        "CHECK  AGE  ...",
    ]
    headings = list_headings("```\n" + "\n".join([*current, "serve  ready  1", *outdated]) + "\n```")
    assert [heading for heading in headings if is_printed(heading)] == current
    assert [heading for heading in headings if not is_printed(heading)] == outdated


def test_the_picture_has_the_headings_of_the_web_page():
    script = (ROOT / "yrnode/api/web/traffic.js").read_text("utf-8")
    first = re.findall(r'\(\["([^"]+)", \.\.\.columns', script)
    others = re.findall(r'\w+: \["([^"]+)"', script.partition("const TRAFFIC_COLUMNS")[2].partition("};")[0])
    shown = (ROOT / "docs/page-headings.txt").read_text("utf-8").splitlines()
    assert shown == first + others != [], "run make examples"
