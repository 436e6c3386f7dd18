"""Run Debian's prometheus and promtool, and check the metrics that PromQL expressions use."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from prometheus_client.parser import text_string_to_metric_families
from ruamel.yaml import YAML

from tests.support.etcd import PARTS, free_port
from tests.support.node import RunningNode, open_url
from tests.support.waiting import scale, wait_until

PACKAGING = Path(__file__).parents[2] / "packaging"
ALERTS = PACKAGING / "prometheus/alerts.yaml"
ALERTS_TEST = PACKAGING / "prometheus/alerts_test.yaml"
SCRAPE = PACKAGING / "prometheus/scrape.yaml"
DASHBOARD = PACKAGING / "grafana/yrnode.json"


def load(path: Path) -> Any:
    return YAML(typ="safe", pure=True).load(path)


def find(program: str) -> str:
    return next((str(p) for p in (PARTS / program, Path("/usr/bin", program)) if p.exists()), "")


PROMETHEUS, PROMTOOL = find("prometheus"), find("promtool")
needs_promtool = pytest.mark.skipif(not PROMTOOL, reason="promtool is not installed (Debian: prometheus)")
needs_prometheus = pytest.mark.skipif(not PROMETHEUS, reason="prometheus is not installed (Debian: prometheus)")


@cache
def alerts() -> dict[str, dict[str, Any]]:
    """The rules by the alert's name."""
    rules = [r for g in load(ALERTS)["groups"] for r in g["rules"]]
    found = {r["alert"]: r for r in rules}
    assert len(found) == len(rules)
    return found


def expressions() -> list[str]:
    """The PromQL expressions of the alerts, the dashboard and its variables."""
    board = json.loads(DASHBOARD.read_text())
    shown = [t["expr"] for p in board["panels"] for t in p.get("targets", ())]
    variables = [v["query"]["query"] for v in board["templating"]["list"] if v["type"] == "query"]
    return [*(r["expr"] for r in alerts().values()), *shown, *variables]


def unknown(expression: str, page: str) -> list[str]:
    """List the metrics and labels of an expression that are missing on a /metrics page. Labels need a sample."""
    labels: dict[str, set[str]] = {}
    for family in text_string_to_metric_families(page):
        if family.type == "histogram":
            labels.update({f"{family.name}{end}": set() for end in ("_bucket", "_sum", "_count")})
        else:
            labels[family.name + ("_total" if family.type == "counter" else "")] = set()
        for sample in family.samples:
            labels.setdefault(sample.name, set()).update(sample.labels)
    found = []
    for name, matchers in re.findall(r"(yrnode_\w+)(?:\{([^}]*)\})?", expression):
        if name not in labels:
            found.append(name)
        elif labels[name]:
            asked = re.findall(r'(\w+)\s*(?:=~|!~|!=|=)\s*"', matchers)
            found += [f"{name}{{{label}}}" for label in asked if label not in labels[name]]
    return found


QUICK = "1s"
"""The scrape interval, which also replaces each `for:` of an alert to keep tests short."""


def quickened() -> dict[str, Any]:
    """The packaged rules, with every `for:` shortened to 1 s."""
    rules = load(ALERTS)
    for group in rules["groups"]:
        group["rules"] = [{**r, "for": QUICK} if "for" in r else r for r in group["rules"]]
    return rules


class Prometheus:
    """A real Prometheus at `url`, which loads the rules of `quickened()` and scrapes the nodes set by `targets`."""

    def __init__(self, where: Path, scrape: str = QUICK, discovery: str = "") -> None:
        self.dir = where
        self.url = f"http://127.0.0.1:{free_port()}"
        self._targets = where / "targets.json"
        self.targets({})
        # JSON is YAML
        (where / "rules.yaml").write_text(json.dumps(quickened()))
        job = {"job_name": "yrnode", "honor_labels": True, "file_sd_configs": [{"files": [str(self._targets)]}]}
        if discovery:
            (job,) = load(SCRAPE)["scrape_configs"]
            job["http_sd_configs"] = [{"url": discovery, "refresh_interval": QUICK}]
        times = {"scrape_interval": scrape, "scrape_timeout": scrape, "evaluation_interval": QUICK}
        config = {"global": times, "rule_files": [str(where / "rules.yaml")], "scrape_configs": [job]}
        (where / "prometheus.yaml").write_text(json.dumps(config))

    def targets(self, nodes: Mapping[str, str]) -> None:
        """Replace the scrape targets (host:port by node). This takes effect within about a second."""
        text = json.dumps([{"targets": [api], "labels": {"node": node}} for node, api in nodes.items()])
        whole = self.dir / "targets.new"
        whole.write_text(text)
        whole.rename(self._targets)

    def _get(self, path: str) -> Any:
        with open_url(self.url + path, timeout=scale(5)) as response:
            return json.load(response)["data"]

    def firing(self) -> list[dict[str, str]]:
        """The labels of each alert that fires."""
        try:
            found = self._get("/api/v1/alerts")["alerts"]
        except OSError:
            return []
        return [a["labels"] for a in found if a["state"] == "firing"]

    def query(self, expression: str) -> list[dict[str, Any]]:
        try:
            return self._get(f"/api/v1/query?query={quote(expression)}")["result"]
        except OSError:
            return []

    def names(self) -> set[str]:
        return {labels["alertname"] for labels in self.firing()}

    def wait(self, name: str, seconds: float = 60.0, **labels: str) -> None:
        """Wait until the alert fires with these labels."""
        wanted = {"alertname": name, **labels}.items()
        wait_until(lambda: any(wanted <= fired.items() for fired in self.firing()), seconds, self.firing)

    def wait_quiet(self, *but: str, seconds: float = 60.0) -> None:
        """Wait until no alert fires, except for `but` and YrnodeLoopSlow, which a busy machine can cause."""
        wait_until(lambda: self.names() <= {*but, "YrnodeLoopSlow"}, seconds, self.firing)


@contextlib.contextmanager
def prometheus(
    scrape: str = QUICK, discovery: str = "", nodes: Mapping[str, RunningNode] | None = None
) -> Iterator[Prometheus]:
    """`nodes`: its first targets, by name. The block begins when it has scraped them."""
    with tempfile.TemporaryDirectory(prefix="yrp-", dir="/tmp") as directory:
        where = Path(directory)
        server = Prometheus(where, scrape, discovery)
        server.targets({name: node.api for name, node in (nodes or {}).items()})
        words = [
            f"--config.file={where / 'prometheus.yaml'}",
            f"--storage.tsdb.path={where / 'data'}",
            f"--web.listen-address={server.url.removeprefix('http://')}",
            "--log.level=warn",
        ]
        with open(where / "log", "wb") as out:
            child = subprocess.Popen([PROMETHEUS, *words], stdin=subprocess.DEVNULL, stdout=out, stderr=out)
        try:
            if nodes:
                wait_until(lambda: len(server.query("up == 1")) == len(nodes), report=lambda: server.query("up"))
            elif not discovery:
                server.wait("YrnodeNotScraped")
            yield server
        except AssertionError as e:
            raise AssertionError(f"{e}\n{(where / 'log').read_text()[-1000:]}") from e
        finally:
            child.terminate()
            try:
                child.wait(scale(20))
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait(scale(30))
