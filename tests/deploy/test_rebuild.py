"""Three hosts and the operator's machine lose all their disks."""

import getpass
import json
import shutil
import socket
import time
import urllib.error
import urllib.request

import pytest

from tests.interface.described_json import list_violations
from tests.support.node import open_url
from tests.support.ssh_site import ADDRESS, MODEL, VENV, WITH_ETCD, SshSite
from tests.support.waiting import scale, wait_until
from yrnode.features.requests.usage_entries import HOUR_S, create_entry
from yrnode.features.requests.usage_export import encode_export

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]
TEAMS = ("team-a", "team-b", "former")


def operate(site, verb, *words, code=0):
    result = json.loads(site.operate(verb, *map(str, words), "--yes", "-o", "json", code=code).stdout)
    assert verb not in ("backup", "restore") or not list_violations(verb, [result])
    return result


def send(site, key, host=ADDRESS):
    """Return the status of a completion."""
    body = json.dumps({"model": MODEL, "prompt": "hello", "max_tokens": 4}).encode()
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key}"}
    request = urllib.request.Request(f"http://{host}:8000/v1/completions", body, headers)
    try:
        with site.desk.entered(), open_url(request, timeout=scale(60)) as response:
            response.read()
            return response.status
    except urllib.error.HTTPError as e:
        return e.code


def send_to_all(site, keys):
    """Return by the key's name the statuses of all relays."""
    return {name: {send(site, key, f"10.77.0.{at}") for at in (1, 2, 3)} for name, key in keys.items()}


def add_past_day(site):
    """Give each node a third of the 24 hours before this one. Return the number of requests."""
    now = int(time.time()) // HOUR_S * HOUR_S
    for at, (name, host) in enumerate(site.hosts.items()):
        rows = {(team, MODEL): (10, 1000, 100, 500) for team in TEAMS}
        entries = [create_entry(f"past-{name}", name, now - hour * HOUR_S, rows) for hour in range(at + 1, 25, 3)]
        host.run("yrnode", "requests", "--merge", stdin="\n".join(encode_export(entries, {})))
    return 24 * 10 * len(TEAMS)


def read_report(site, *words):
    report = operate(site, "requests", "--usage", "--since=2d", "--by-day", *words)
    return {name: report[name] for name in ("keys", "lost_count", "gaps", "missing_nodes")} | {
        "days": [day["keys"] for day in report["days"] if day["keys"]]
    }


def read_history(site, *words):
    revisions = operate(site, "config", "history", *words)
    return {each["number"]: (each["id"], each["applied_by"], each["applied_at"]) for each in revisions}


def test_the_keys_and_the_usage_are_back_after_restore_and_deploy(tmp_path):
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(3):
            site.add_host()
        site.write_file({"generate_api_key": True})
        site.deploy(WITH_ETCD)
        keys = {name: operate(site, "keys", "add", name)["key"] for name in TEAMS}
        keys["own"] = site.hosts["npu2"].run("cat", "/var/lib/yrnode/generated-api-key").strip()
        site.change({"groups.on-npu1.start_timeout": "20m"})
        site.deploy()
        assert send_to_all(site, keys) == {name: {200} for name in keys}
        operate(site, "keys", "revoke", "former")
        listed = operate(site, "keys", "list", "--all")["keys"]
        history = read_history(site)
        operator = f"{getpass.getuser()} on {socket.gethostname()} via npu1"
        assert {history[2][1], listed[0]["revoked_by"], listed[1]["added_by"]} == {operator}
        requests = add_past_day(site) + 3 * len(keys)
        report = read_report(site)
        assert sum(key["requests"] for key in report["keys"]) == requests
        made = operate(site, "backup", tmp_path)
        assert (made["keys"], made["revision"], made["lacks"]) == (["team-a", "team-b"], 2, [])
        assert "it lacks the CA" in site.hosts["npu3"].run("yrnode", "backup", "/root")
        files = {name: (site.dir / name).read_bytes() for name in made["files"]}

    with SshSite(VENV / "bin/yrnode") as site:
        hosts = [site.add_host() for _ in range(3)]
        archive = shutil.copy(made["path"], site.dir)
        shown = site.operate("restore", archive, "--yes").stdout
        print(shown)
        assert shown.endswith("Next: yrnode deploy cluster.yaml\n")
        assert {name: (site.dir / name).read_bytes() for name in files} == files
        site.deploy(WITH_ETCD)
        wait_until(lambda: "restore-" not in hosts[0].run("ls", "/var/lib/yrnode"))
        assert read_report(site) == read_report(site, "--node=npu3") == report
        assert operate(site, "keys", "list", "--all")["keys"] == listed
        restored = read_history(site, "--node=npu2")
        assert (restored.pop(3)[1], restored) == ("the first start on npu1", history)
        assert (site.dir / "ca/ca.key").read_bytes() == files["ca/ca.key"]

        with site.unchanged():
            again = operate(site, "restore", archive)
            assert "the hosts have this file and this yrnode" in site.deploy()
        assert (again["created"], again["next"], any(again["merged"].values())) == ([], "", False), again
        assert read_report(site) == report
        assert send_to_all(site, keys) == {"team-a": {200}, "team-b": {200}, "former": {401}, "own": {200}}

        operate(site, "keys", "revoke", "team-b")
        report = read_report(site)
        merged = operate(site, "restore", archive, "--node=npu2")["merged"]
        assert (merged["added_keys"], merged["still_revoked"]) == ([], ["team-b"])
        assert read_report(site) == report
        assert send_to_all(site, keys) == {"team-a": {200}, "team-b": {401}, "former": {401}, "own": {200}}

        site.power_off("npu3", orderly=False)
        assert "the latest usage of npu3" in operate(site, "backup", tmp_path, code=1)["lacks"][0]
