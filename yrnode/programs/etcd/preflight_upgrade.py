"""Check that the etcd of `bin.etcd` can take the place of this node's member."""

from __future__ import annotations

import http.client
import json
from contextlib import closing
from urllib.parse import urlsplit

from yrnode.model.errors import UsageError
from yrnode.model.layout import ETCD_COMPONENT
from yrnode.model.spec import ComponentSpec
from yrnode.process.cleanup import orphans
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.preflight.versions import parse_version
from yrnode.programs.etcd.etcd_database import read_data_version
from yrnode.programs.etcd.preflight_version import VERSION_LINE
from yrnode.store.connect import load_credentials

NAME = "etcd upgrade"
DOWNGRADE = "etcd downgrade"
TIMEOUT_S = 2.0
REQUIRED_PATCH = {(3, 4): 0, (3, 5): 26, (3, 6): 11}
"""By minor version: the earliest patch from which etcd supports the upgrade to the next one."""
_MAX_ANSWER_BYTES = 4096


def check_etcd_upgrade(context: PreflightContext) -> list[Finding]:
    """Check that the installed etcd can replace the one that runs or has written the data.

    Another check reports a program without a version.
    """
    spec = next((spec for spec in context.specs if spec.name == ETCD_COMPONENT), None)
    owner = context.host.owner
    prefix = orphans.build_mark_prefix(owner.name, ETCD_COMPONENT)
    if spec is None:
        return []
    if not orphans.find_own_processes(prefix, owner.state_dir):
        return _check_stopped_member(spec)
    try:
        running, cluster = _read_running_versions(context, spec.url)
    except (OSError, http.client.HTTPException, UsageError, ValueError, LookupError, TypeError):
        return []
    return evaluate_etcd_upgrade(running, cluster, _read_new_version(spec))


def evaluate_etcd_upgrade(running: str, cluster: str, new: str) -> list[Finding]:
    """Check the step from the running version of etcd to the new one.

    `cluster`: the version of the data, which rises when all members have been upgraded.
    """
    running_key = parse_version(running)
    new_key = parse_version(new)
    if running_key is None or new_key is None:
        return []
    # Before its first quorum, a member reports no version of the cluster.
    major, minor = (parse_version(cluster) or running_key)[0][:2]
    own_minor = running_key[0][:2]
    new_minor = new_key[0][:2]
    message = f"bin.etcd is {new}, and this node's member runs {running} in a cluster of version {major}.{minor}"
    if new_minor == own_minor:
        return []
    if new_minor < (major, minor):
        advice = f"keep {major}.{minor}, or prepare the cluster first as etcd's downgrade guide describes"
        return [Finding.blocker(DOWNGRADE, message, "an etcd that accepts the data", advice)]
    if new_minor > (major, minor + 1):
        advice = f"roll out {major}.{minor + 1} on all members first"
        return [Finding.blocker(NAME, message, "one minor version at a time", advice)]
    if new_minor < own_minor:
        return []
    if (patch := REQUIRED_PATCH.get((major, minor))) is None:
        reason = f"not tested, because yrnode does not know which patch of {major}.{minor} this step needs"
        return [Finding.warning(NAME, f"{message}; {reason}", "", "see etcd's upgrade guide")]
    if running_key[0][2] < patch:
        required = f"{major}.{minor}.{patch} or later"
        return [Finding.blocker(NAME, message, f"{required} before this step", f"roll out {required} first")]
    return []


def can_open_data(version: str, data_version: str) -> bool:
    """Whether this etcd can open the data, which must be of its own minor version or of the one before.

    True if a version is not known.
    """
    key = parse_version(version)
    data_key = parse_version(data_version)
    if key is None or data_key is None:
        return True
    major, minor = data_key[0][:2]
    return key[0][:2] in ((major, minor), (major, minor + 1))


def _check_stopped_member(spec: ComponentSpec) -> list[Finding]:
    data_version = read_data_version(spec.data_dir) if spec.data_dir else ""
    if not data_version or can_open_data(version := _read_new_version(spec), data_version):
        return []
    minor = data_version.removesuffix(".0")
    message = f"bin.etcd is {version}, and the data in {spec.data_dir} was written by {minor}"
    advice = f"install the latest etcd {minor}; only if the node has left etcd.nodes since, move these data away"
    return [Finding.blocker(NAME, message, "an etcd that accepts the data", advice)]


def _read_new_version(spec: ComponentSpec) -> str:
    found = VERSION_LINE.search(run_command([*spec.program, "--version"], spec.env).output)
    return found[1] if found else ""


def _read_running_versions(context: PreflightContext, url: str) -> tuple[str, str]:
    """Return the versions of the member and of its cluster. This request needs no user and no quorum."""
    address = urlsplit(url).netloc
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
    if url.startswith("https"):
        tls = load_credentials(context.host.cluster).load_context()
        connection = http.client.HTTPSConnection(address, timeout=TIMEOUT_S, context=tls)
    with closing(connection):
        connection.request("GET", "/version")
        answer = json.loads(connection.getresponse().read(_MAX_ANSWER_BYTES))
    return str(answer["etcdserver"]), str(answer["etcdcluster"])
