"""What `deploy --remove` leaves alone. The hosts have the files of a deployment, and no daemon."""

import json
import re
from unittest.mock import Mock

import pytest

from tests.programs.preflight.contexts import write_files
from tests.support.commands import call_yrnode
from tests.support.host_inventory import list_changes, take_inventory
from tests.support.images import IMAGE, add_podman, needs_podman
from tests.support.pages import ROOT
from yrnode.deploy.hosts.own_files import INSTALLATION, list_data_entries
from yrnode.deploy.hosts.record import RECORD_FILE, HostRecord
from yrnode.deploy.on_host.inspection import parse_for_host
from yrnode.deploy.removal.deployment import HostDeployment, find_deployment
from yrnode.deploy.removal.file_plan import plan_files
from yrnode.model.errors import CommandFailed

STATE = "/var/lib/yrnode"
VERSION = "venvs/0.6.0-0123456789ab"
TEXT = """cluster: prod
nodes: {n0: {address: 127.0.0.1}}
groups: {serve: {ranks: {n0: 1}, model: demo}}
"""


def is_own(path):
    directory, _, name = path.rpartition("/")
    known = [*INSTALLATION, *list_data_entries(parse_for_host(TEXT), "n0")]
    return any(entries.matches(name) for entries in known if str(entries.directory) == directory)


@pytest.mark.parametrize(
    ("directory", "own", "foreign"),
    [
        (STATE, "events.jsonl.1", "events.jsonl.bak"),
        (STATE, ".revisions.json.new", "new.yaml"),
        (STATE, "answers.json.unreadable-2", "my-answers.json"),
        (STATE, "rank-serve-0.1", "rank-serve-0.backup-20261231"),
        ("/var/log/yrnode", "rank-serve-10.log", "rank-serve-0-crash-1231.log"),
        (STATE, "service-keepalived", "service-notes"),
        (STATE, "etcd.drill-1", "etcd.moved-1"),
        (f"{STATE}/etcd", "member.aside-1", "member.backup"),
        ("/var/log/yrnode", "rank-serve-0.standby.log.3", "rank-serve-0.log.20261231"),
        ("/usr/lib/yrnode", "in-container", "setup"),
        ("/usr/lib/yrnode/venvs", "0.4.0-0123456789ab", "0.4.0-abc123"),
    ],
)
def test_which_names_are_ours(directory, own, foreign):
    assert is_own(f"{directory}/{own}")
    assert not is_own(f"{directory}/{foreign}")


def call_here(function, *args):
    return function(*json.loads(json.dumps(args, default=str)))


def place_directories(directory):
    return TEXT + "".join(f"{name}_dir: {directory / name}\n" for name in ("state", "run", "log"))


def plan_local_files(clusters, *, purge):
    host = Mock(connection=Mock(call=call_here))
    return plan_files(HostDeployment("n0", host, HostRecord(), clusters, "", is_local=False), purge=purge)


@pytest.mark.parametrize(
    ("file", "etcd_of", "purge", "is_removed"),
    [
        ("rank-serve-0/kernel.o", "prod", True, True),
        ("rank-serve-0/kernel.o", "prod", False, False),
        ("rank-serve-0/hub/model.safetensors", "prod", True, False),
        ("rank-serve-0/named/config.json", "prod", True, False),
        ("etcd/member/db", "prod", True, True),
        ("etcd/member/db", "other", True, False),
    ],
)
def test_a_purge_spares_weights_and_the_etcd_of_another_cluster(tmp_path, file, etcd_of, purge, is_removed):
    state = tmp_path / "state"
    write_files(state, {file: "", "etcd/yrnode.json": json.dumps({"cluster": etcd_of, "node": "n0"})})
    model = str((state / file).parent) if "named" in file else "demo"
    cluster = parse_for_host(place_directories(tmp_path).replace("model: demo", f"model: {model}"))
    assert any(map((state / file).is_relative_to, plan_local_files([cluster], purge=purge).removed)) is is_removed


@pytest.mark.parametrize(
    ("place", "names", "is_removed"),
    [
        ("log/requests", (".yrnode", "access.jsonl"), True),
        ("log/requests", ("access.jsonl",), False),
        ("log/requests", (), False),
        ("elsewhere", (".yrnode", "access.jsonl"), False),
    ],
)
def test_a_purge_removes_only_an_access_log_that_yrnode_has_created(tmp_path, place, names, is_removed):
    log = tmp_path / "log/requests"
    log.parent.mkdir()
    (tmp_path / place).mkdir()
    write_files(tmp_path / place, dict.fromkeys(names, ""))
    if not log.exists():
        log.symlink_to(tmp_path / place)
    plan = plan_local_files([parse_for_host(place_directories(tmp_path))], purge=True)
    touched = {path.name for path in (*plan.removed, *plan.emptied) if path.is_relative_to(log)}
    assert touched == ({"requests", *names} if is_removed else set())


@pytest.mark.parametrize("foreign", ["record.json", "cluster.yaml", "state/revisions/1-ab.json"])
def test_a_removal_refuses_a_host_with_a_file_of_another_cluster(tmp_path, monkeypatch, foreign):
    monkeypatch.setattr("yrnode.deploy.hosts.record.RECORD_FILE", tmp_path / "record.json")
    monkeypatch.setattr("yrnode.deploy.removal.deployment.CLUSTER_FILE", tmp_path / "cluster.yaml")
    own = place_directories(tmp_path)
    other = own.replace("cluster: prod", "cluster: other")
    write_files(tmp_path, {"record.json": json.dumps({"text": own})})
    write_files(tmp_path, {foreign: other if foreign.endswith(".yaml") else json.dumps({"text": other})})
    connection = Mock(call=call_here)
    machine = Mock(connection=connection, host=Mock(connection=connection))
    machine.name = "n0"
    with pytest.raises(CommandFailed, match="it belongs to cluster other"):
        find_deployment(machine, Mock(cluster=parse_for_host(own)))


@pytest.mark.parametrize("named", ["shared", "state", "state/compiled"])
def test_a_purge_spares_the_compile_dir_that_the_user_has_named(tmp_path, named):
    default = tmp_path / "state/compiled/uid-0"
    shared = tmp_path / named / "uid-0"
    worker = tmp_path / "state/worker"
    for directory in {default, shared, worker}:
        directory.mkdir(parents=True)
    earlier = place_directories(tmp_path)
    clusters = [parse_for_host(f"{earlier}restarts: {{compile_dir: {shared.parent}}}"), parse_for_host(earlier)]
    plan = plan_local_files(clusters, purge=True)
    assert {path for path in plan.removed if tmp_path in path.parents} == {default, worker} - {shared}
    assert shared in plan.kept


def test_each_file_that_the_daemon_saves_is_known():
    # The last definition of a name counts, and the relay's MARK_FILE is not in the state directory.
    source = "\n".join(file.read_text() for file in sorted(ROOT.glob("yrnode/**/*.py"), reverse=True))
    values = dict(re.findall(r'(?m)^(\w+_FILE) = "([^"]+)"', source))
    names = {values[name] for name in re.findall(r"(?:state_dir|self\._dir) / (?:\w+\.)?(\w+_FILE)", source)}
    assert len(names) > 10
    assert [name for name in names if not is_own(f"{STATE}/{name}")] == []


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        (["--purge"], "--purge needs --remove"),
        (["--remove", "--node=n7"], "has only the nodes n0"),
        (["--remove", "--node="], "--node"),
    ],
)
def test_wrong_options(tmp_path, monkeypatch, words, problem):
    monkeypatch.delattr("yrnode.cli.removal.connect_all")
    monkeypatch.delattr("yrnode.cli.deploy.connect_hosts")
    (tmp_path / "cluster.yaml").write_text(TEXT)
    done = call_yrnode("deploy", str(tmp_path / "cluster.yaml"), *words)
    assert done.returncode == 2
    assert problem in done.stderr


def write_deployed_files(site, name, runtimes=()):
    host = site.hosts[name]
    record = HostRecord(
        text=site.file.read_text(),
        files=dict.fromkeys(["/etc/yrnode/cluster.yaml", "/usr/bin/yrnode", "/usr/lib/yrnode/venv"]),
        directories={"/etc/yrnode", STATE},
        runtimes=runtimes,
    )
    host.write(str(RECORD_FILE), record.model_dump_json())
    host.write("/etc/yrnode/cluster.yaml", site.file.read_text())
    host.write(f"/usr/lib/yrnode/{VERSION}/bin/yrnode", "")
    host.write(f"{STATE}/node-name", name)
    host.sh(f"ln -s {VERSION} /usr/lib/yrnode/venv; ln -s /usr/lib/yrnode/venv/bin/yrnode /usr/bin")


@pytest.mark.long
def test_what_the_user_owns_stays(site):
    host = site.add_host()
    site.write_file({"groups.on-npu1.model": f"{STATE}/worker/model", "etcd.data_dir": "/srv/etcd"})
    for path in (
        f"{STATE}/worker/model/config.json",
        f"{STATE}/rank-on-npu1-0/.cache/model.safetensors",
        "/etc/yrnode/certs/node.key",
        "/srv/edited/events.jsonl",
        "/srv/etcd/member/wal",
        "/usr/lib/yrnode/programs/bin/nft",
    ):
        host.write(path, "own")
    host.write("/srv/etcd/yrnode.json", json.dumps({"cluster": "other", "node": "npu1"}))
    host.sh(f"cd {STATE}; mkdir -p router/disk; mount --bind /srv/edited router/disk; ln -s /srv/edited relay")
    host.sh("useradd --system yrnode-router")
    before = take_inventory(host)
    write_deployed_files(site, "npu1")
    host.sh(f"mkdir {STATE}/rank-on-npu1-1; ln -s /models /srv/edited {STATE}/rank-on-npu1-1")
    site.change({"state_dir": "/srv/edited", "deploy": {"programs": {"etcd": "./gone"}}})
    assert f"in {STATE}: rank-on-npu1-0, relay, router, worker" in site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()


@pytest.mark.long
def test_only_the_named_cluster_and_node_are_removed(site):
    hosts = site.add_host(), site.add_host()
    site.write_file({"restarts": {"compile_dir": "/srv/shared"}})
    hosts[0].write("/srv/shared/uid-0/kernel", "in use on npu2")
    empty = [take_inventory(host) for host in hosts]
    for name, host in site.hosts.items():
        write_deployed_files(site, name)
        host.sh("nft 'add table ip yrnode_10_77_0_100; add chain ip yrnode_10_77_0_100 translate'")
    deployed = [take_inventory(host) for host in hosts]
    for changes, problem in (
        ({"cluster": "test"}, "it belongs to cluster prod"),
        ({"nodes.npu1.ssh": "npu2", "nodes.npu2.ssh": "npu1"}, "ssh connects to a host without the address"),
        ({"nodes.npu1.address": "10.77.0.2", "nodes.npu2.address": "10.77.0.1"}, "npu1: it was deployed as npu2"),
    ):
        site.write_file(changes)
        assert problem in site.deploy("--remove", "--purge", code=1)
    assert list_changes(hosts[0], deployed[0]) == set()

    site.write_file({"nodes.npu1.ssh": "admin@npu1"})
    assert "npu1: npu2 may keep running without it" in site.deploy("--remove", "--purge", "--node=npu1")
    assert list_changes(hosts[0], empty[0]) == set()
    assert list_changes(hosts[1], deployed[1]) == set()

    site.write_file({"nodes.npu1.ssh": "guest@npu1"})
    assert "npu1: nothing was removed there" in site.deploy("--remove", "--purge", code=1)
    assert list_changes(hosts[1], empty[1]) == set()


@pytest.mark.long
def test_a_deployment_without_its_record_stays(site):
    host = site.add_host()
    site.write_file()
    write_deployed_files(site, "npu1")
    host.run("rm", str(RECORD_FILE))
    before = take_inventory(host)
    assert f"npu1: {RECORD_FILE} is missing or damaged" in site.deploy("--remove", "--purge", code=1)
    assert list_changes(host, before) == set()


@pytest.mark.long
def test_an_operator_on_a_node_keeps_the_cluster_file(site):
    host = site.add_host()
    site.write_file()
    before = take_inventory(host)
    write_deployed_files(site, "npu1")
    host.run(str(site.program), "deploy", "--remove", "--purge", "--yes")
    assert list_changes(host, before) == {"/etc/yrnode", "/etc/yrnode/cluster.yaml"}


@pytest.mark.long
@needs_podman
def test_kept_containers_go_too(site):
    host = add_podman(site.add_host())
    site.write_file()
    host.run("podman", "create", "--name=yrnode-replaced", "--net=host", IMAGE, "env")
    before = take_inventory(host)
    write_deployed_files(site, "npu1", runtimes={"podman"})
    host.write_program("/usr/lib/yrnode/in-container", "exec podman exec yrnode")
    for name in ("yrnode", "yrnode-previous"):
        host.run("podman", "create", f"--name={name}", "--net=host", f"--label=yrnode.image={IMAGE}", IMAGE, "env")
    site.deploy("--remove", "--purge")
    assert list_changes(host, before) == set()
