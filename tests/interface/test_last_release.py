"""Every command, flag, route, JSON key and metric in the reference pages of the last release still exists."""

import re
import subprocess

from prometheus_client.parser import text_string_to_metric_families

from docs.reference import PARTS
from tests.interface.full_scrape import scrape_all_metrics
from tests.support.pages import ROOT
from tests.support.releases import LAST_RELEASE, require_commit
from yrnode import __version__

REMOVED = {
    "flag apply --add-relay": "`--add-relay`",
    "key ApplyRequest.add_relay": "`add_relay`",
    **{f"key Versions.{key}": f"`versions.{key}`" for key in ("reached", "waits_for", "postponed")},
}
"""The intended removals, each with its spelling in the change log."""
PAGES = ("commands.md", "api.md", "metrics.md")
_CODE = re.compile(r"`([^`]+)`")
_TYPE_LINK = re.compile(r"\[(\w+)\]\(#")


def read_released_parts():
    """Return the generated parts of that release's pages, by name."""
    require_commit(LAST_RELEASE)
    argv = ["git", "show", *(f"{LAST_RELEASE}:docs/reference/{page}" for page in PAGES)]
    text = subprocess.check_output(argv, cwd=ROOT, encoding="utf-8")
    return dict(re.findall(r"<!-- ([a-z-]+): begin -->(.*?)<!-- \1: end -->", text, re.DOTALL))


def list_sections(text):
    return re.findall(r"^#+ ([^\n]+)\n(.*?)(?=^#|\Z)", text, re.DOTALL | re.MULTILINE)


def list_rows(text):
    return [line[2:-2].split(" | ") for line in text.splitlines() if line.startswith("| `")]


def list_commands(text):
    for command, section in list_sections(text):
        yield f"command {command}"
        for option, *_ in list_rows(section):
            # Words in capitals only stand for a value. The others are flags and choices.
            yield from (f"flag {command} {word}" for word in re.findall(r"-[\w-]+|\b[a-z][\w-]*", option))


def list_routes(text):
    for routes, _, request, answer in list_rows(text):
        parameters = re.findall(r"`(\w+)`:", request)
        for route in _CODE.findall(routes):
            yield f"route {route}"
            yield from (f"route {route} {name}" for name in (*parameters, *_TYPE_LINK.findall(request + answer)))


def list_outputs(text):
    for commands, kinds in list_rows(text):
        yield from (f"output {name} {kind}" for name in _CODE.findall(commands) for kind in _TYPE_LINK.findall(kinds))


def list_keys(text):
    """A type also has the keys of the types that the sentence above its table names."""
    sections = dict(list_sections(text))

    def list_type_rows(name):
        shared = _TYPE_LINK.findall("".join(re.findall(r"It has the keys of .*", sections[name])))
        return [*list_rows(sections[name]), *(row for part in shared for row in list_type_rows(part))]

    for name in sections:
        for cell, kinds, *_ in list_type_rows(name):
            key = f"key {name}.{cell.strip('`?')}"
            yield key
            yield from (f"{key} {kind}" for kind in _TYPE_LINK.findall(kinds))


def list_names(parts):
    routes = list_routes(parts["read-routes"] + "\n" + parts["control-routes"])
    return {
        *list_commands(parts["commands"]),
        *routes,
        *list_outputs(parts["outputs"]),
        *list_keys(parts["json-types"]),
    }


def list_documented_metrics(text):
    for name, _, labels, *_ in list_rows(text):
        yield from (f"metric {name.strip('`')} {label}" for label in ("node", *_CODE.findall(labels)))


def list_scraped_metrics():
    """A metric that is declared, but no longer set, has no sample."""
    for text in scrape_all_metrics():
        for family in text_string_to_metric_families(text):
            name = f"{family.name}_total" if family.type == "counter" else family.name
            yield from (f"metric {name} {label}" for sample in family.samples for label in sample.labels)


def test_only_the_names_in_the_change_log_are_gone():
    parts = read_released_parts()
    released = {*list_names(parts), *list_documented_metrics(parts["metrics"])}
    present = {*list_names({name: PARTS[name]() for name in parts}), *list_scraped_metrics()}
    assert {name.split()[0] for name in released} == {"command", "flag", "route", "output", "key", "metric"}
    gone = released - present
    assert gone == REMOVED.keys(), f"gone since the last release: {', '.join(sorted(gone))}"
    changes = (ROOT / "CHANGELOG.md").read_text("utf-8")
    announced = changes.partition(f"### Names removed in {__version__}")[2].partition("\n#")[0]
    assert [name for name in REMOVED.values() if name not in announced] == []
