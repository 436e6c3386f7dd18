"""`backup` and `restore` on a node whose daemon does not run, and the archives that they refuse."""

import gzip
import io
import json
import os
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from tests.interface.described_json import list_violations
from tests.support.commands import call_yrnode
from yrnode.features.backup import archive
from yrnode.features.backup.archive import Backup, BackupManifest, read_backup, write_backup
from yrnode.features.requests.usage_export import merge_export
from yrnode.model.errors import CommandFailed
from yrnode.model.formats import FORMAT
from yrnode.model.named_key import NamedKey, NamedKeys
from yrnode.model.revision import Revision
from yrnode.node.key_files import KeyFiles
from yrnode.node.operator.cluster_records import ClusterRecords, describe_differences, select_lacking_revisions
from yrnode.node.revisions.files import RevisionFiles, SavedRevisions
from yrnode.programs.saved_keys import digest_keys, save_keys

pytestmark = pytest.mark.usefixtures("forked_programs")

TEXT = """cluster: lab
state_dir: ./state
run_dir: ./run
nodes: {n0: {address: 127.0.0.1}}
etcd: {tls: ./certs}
env_from: [./cluster.key.sh]
groups: {serve: {ranks: {n0: 1}, model: m}}
"""
FILES = {
    "cluster.key.sh": 'export VLLM_API_KEY=$(cat "$(dirname "$0")/secret")\n',
    "secret": "sk-own\n",
    "ca/ca.key": "private",
    "ca/ca.crt": "public",
    "ca/all/certs/node.key": "of a node",
}
KEYS = NamedKeys({"a": NamedKey("团队"), "b": NamedKey("gone", revoked_at=1.0)})
CURRENT = Revision(2, TEXT, generated_key="sk-generated", key_digests={"serve": digest_keys(["sk-own"])})
ARCHIVE = Path("a b.tar.gz")


@pytest.fixture(autouse=True)
def node(tmp_path, monkeypatch):
    """The directory `old` has a stopped node."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("YRNODE_NODE", raising=False)
    monkeypatch.setenv("YRNODE_CONFIG", "old/cluster.yaml")
    for name, text in {**FILES, "cluster.yaml": TEXT, "notes": "own", "ca/notes": "own"}.items():
        Path("old", name).parent.mkdir(parents=True, exist_ok=True)
        Path("old", name).write_text(text)
    files = RevisionFiles(Path("old/state"))
    files.save_text(Revision(1, f"{TEXT}# first\n"))
    files.save_text(CURRENT)
    files.save_state(SavedRevisions(CURRENT.id, file=str(tmp_path / "old/cluster.yaml"), node="n0"))
    KeyFiles(Path("old/state")).write(KEYS)
    save_keys(Path("old/state"), [("sk-own",)], (), None)


def run(verb, *words, code=0):
    done = call_yrnode(verb, *words, "-o", "json")
    assert done.returncode == code, done.stderr
    result = json.loads(done.stdout)
    assert not list_violations("error" if "error" in result else verb, [result])
    return result


def create_backup():
    """Write an archive without the command, which starts a second process for the usage."""
    records = ClusterRecords("lab", KEYS.by_hash, (CURRENT,))
    files = {name: text.encode() for name, text in FILES.items()}
    write_backup(ARCHIVE, Backup(BackupManifest(1e9, "root", "0.8.0", "cluster.yaml"), records, files, b""))


def restore(*words, code=0):
    return run("restore", ARCHIVE, "--config=new/cluster.yaml", *words, code=code)


def list_files(directory="."):
    return {path: path.read_bytes() for path in Path(directory).rglob("*") if path.is_file()}


def get_mode(path):
    return Path(path).stat().st_mode & 0o777


def test_a_lost_node_gets_its_files_and_keys_back():
    umask = os.umask(0)
    try:
        made = run("backup", ARCHIVE)
        restored = restore("--yes")
    finally:
        os.umask(umask)
    assert (made["keys"], made["revision"], made["lacks"]) == (["团队"], 2, [])
    assert made["files"] == sorted([*FILES, "cluster.yaml"])
    assert {name: Path("new", name).read_text() for name in made["files"]} == {**FILES, "cluster.yaml": TEXT}
    assert {str(path) for path in list_files("new") if get_mode(path) != 0o600} == {"new/ca/ca.crt"}
    assert [get_mode(path) for path in (ARCHIVE, "new/ca", "new/state")] == [0o600, 0o700, 0o711]
    assert KeyFiles(Path("new/state")).load() == KEYS
    assert Path("new/state/generated-api-key").read_text() == "sk-generated\n"
    assert restored["next"] == "start yrnode: yrnode run --config new/cluster.yaml"
    (pending,) = Path("new/state").glob("restore-*")
    assert read_backup(pending) == replace(read_backup(ARCHIVE), files={})

    names = list_files().keys()
    again = restore("--yes")
    assert (again["created"], again["kept"], list_files().keys()) == ([], [], names)


@pytest.mark.parametrize(("words", "code"), [((), 2), (("--dry-run",), 0)])
def test_the_date_and_the_valid_keys_come_before_any_change(words, code):
    create_backup()
    done = call_yrnode("restore", ARCHIVE, "--config=new/cluster.yaml", *words)
    assert (done.returncode, Path("new").exists()) == (code, False)
    assert done.stdout.startswith("backup of cluster lab, made 20")
    assert "valid keys:  团队\n" in done.stdout


def test_no_file_that_differs_is_changed_and_two_authorities_are_not_mixed():
    create_backup()
    own = {"cluster.yaml": f"{TEXT}# edited\n", "secret": "newer", "ca/ca.key": "x", "state/generated-api-key": "y"}
    for name, text in own.items():
        Path("new", name).parent.mkdir(parents=True, exist_ok=True)
        Path("new", name).write_text(text)
    restored = restore("--yes")
    assert restored["kept"] == ["new/ca", "new/cluster.yaml", "new/secret"]
    assert restored["created"] == ["new/cluster.key.sh"]
    assert {name: Path("new", name).read_text() for name in own} == own


def test_a_stopped_node_keeps_its_revocation():
    create_backup()
    revoked = KEYS.merge({"a": NamedKey("团队", revoked_at=2.0)})
    KeyFiles(Path("old/state")).write(revoked)
    before = list_files("old")
    run("restore", ARCHIVE, "--yes")
    assert [path.name[:8] for path, _ in list_files("old").items() - before.items()] == ["restore-"]


def test_an_older_disk_gets_the_revocations_at_once_and_its_backup_names_the_pending_restore():
    create_backup()
    KeyFiles(Path("old/state")).write(NamedKeys({"b": NamedKey("gone"), "c": NamedKey("own")}))
    run("restore", ARCHIVE, "--yes")
    assert KeyFiles(Path("old/state")).load().valid.keys() == {"c"}
    assert "whose restore is not complete" in run("backup", "later.tar.gz", code=1)["lacks"][0]


def test_it_names_the_files_of_a_script_that_it_leaves_out():
    Path("old/tokens").mkdir()
    Path("old/tokens/hub").write_text("hf-own")
    with Path("old/cluster.key.sh").open("a") as script:
        script.write(f"export HF_TOKEN=$(cat {Path('old/tokens/hub').absolute()})\n")
    assert [lack.partition(":")[0] for lack in run("backup", ARCHIVE)["lacks"]] == ["tokens/hub"]


@pytest.mark.parametrize(
    ("removed", "lack"),
    [("ca/ca.key", "the CA"), ("cluster.key.sh", "cluster.key.sh, which"), ("secret", "the API key of serve")],
)
def test_it_names_what_it_lacks(removed, lack):
    Path("old", removed).unlink()
    lacks = run("backup", ARCHIVE)["lacks"]
    assert any(text.startswith(lack) for text in lacks)
    assert restore("--dry-run")["lacks"] == lacks


@pytest.mark.parametrize("name", ["named-keys.json", "usage.sqlite"])
def test_an_unreadable_part_fails_the_backup_that_is_still_written(name):
    Path("old/state", name).write_text("{" * 200)
    assert name in run("backup", ARCHIVE, code=1)["lacks"][0]
    assert read_backup(ARCHIVE).keys == KEYS


@pytest.mark.parametrize("path", ["exists.tar.gz", "link.tar.gz", "a.zip", "missing/a.tar.gz", "old/notes/a.tar.gz"])
def test_a_wrong_destination_is_refused(path):
    Path("exists.tar.gz").write_text("own")
    Path("link.tar.gz").symlink_to("nowhere")
    before = list_files()
    run("backup", path, code=2)
    assert list_files() == before


def test_a_full_disk_leaves_no_part(monkeypatch):
    def fail(_):
        raise OSError(28, "No space left on device")

    before = list_files()
    monkeypatch.setattr(os, "fsync", fail)
    monkeypatch.setattr("yrnode.cli.main._discard_output", lambda: None)
    assert (call_yrnode("backup").returncode, list_files()) == (1, before)


def test_git_ignores_the_archive():
    Path(".git").mkdir()
    assert Path(run("backup", "old")["path"]).match("old/yrnode-backup-lab-*Z.tar.gz")
    assert Path("old/.gitignore").read_text() == "/yrnode-backup-*.tar.gz\n"


def repack(name, change):
    """Change the content of one member, or remove it if the result is None."""
    with tarfile.open(ARCHIVE) as old:
        members = [(member, old.extractfile(member).read()) for member in old]
    with tarfile.open(ARCHIVE, "w:gz") as new:
        for member, content in members:
            if (changed := change(content) if member.name.endswith(name) else content) is not None:
                member.size = len(changed)
                new.addfile(member, io.BytesIO(changed))


def rewrite(**changes):
    backup = read_backup(ARCHIVE)
    ARCHIVE.unlink()
    write_backup(
        ARCHIVE, replace(backup, **{name: change(getattr(backup, name)) for name, change in changes.items()})
    )


def change_bytes(change):
    ARCHIVE.write_bytes(change(ARCHIVE.read_bytes()))


def set_manifest(**values):
    repack("backup.json", lambda content: json.dumps(json.loads(content) | values).encode())


DAMAGES = {
    "empty": lambda: ARCHIVE.write_bytes(b""),
    "text": lambda: ARCHIVE.write_text(TEXT),
    "half": lambda: change_bytes(lambda data: data[: len(data) // 2]),
    "last byte": lambda: change_bytes(lambda data: data[:-1]),
    "one bit": lambda: change_bytes(lambda data: data[:300] + bytes([data[300] ^ 1]) + data[301:]),
    "no tar": lambda: ARCHIVE.write_bytes(gzip.compress(b"x" * 2000)),
    "no manifest": lambda: repack("backup.json", lambda _: None),
    "no usage": lambda: repack("usage.jsonl", lambda _: None),
    "edited keys": lambda: repack("records.json", lambda content: content.replace(b"gone", b"back")),
    "no time": lambda: set_manifest(created_at="today"),
    "cluster file elsewhere": lambda: set_manifest(file_name="../cluster.yaml"),
    "revision 0": lambda: rewrite(records=lambda old: replace(old, revisions=(Revision(0, TEXT),))),
    **{
        f"file {name!r}": lambda name=name: rewrite(files=lambda _: {name: b"x"})
        for name in ("../outside", "/absolute", "ca/../../outside", ".profile", "a\nb")
    },
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_archive_gets_one_line(damage):
    create_backup()
    DAMAGES[damage]()
    assert_refused("is damaged")


def assert_refused(problem, file="new/cluster.yaml"):
    before = list_files()
    done = call_yrnode("restore", ARCHIVE, "--yes", "--config", file)
    assert (done.returncode, done.stdout, len(done.stderr.splitlines())) == (2, "", 1)
    assert problem in done.stderr
    assert list_files() == before


def test_a_later_format_a_large_archive_and_no_file_are_refused(monkeypatch):
    assert_refused("No such file")
    os.mkfifo(ARCHIVE)
    assert_refused("not a regular file")
    ARCHIVE.unlink()
    create_backup()
    set_manifest(of_a_later_release=1)
    restore("--dry-run")
    set_manifest(format=FORMAT + 1, created_at="in another form")
    assert_refused("install the newer yrnode")
    monkeypatch.setattr(archive, "MAX_BACKUP_BYTES", 1024)
    assert_refused("more than")


def test_the_backup_of_another_cluster_is_refused_by_the_file_and_by_the_disk():
    create_backup()
    other = replace(CURRENT, text=TEXT.replace("lab", "other"))
    rewrite(records=lambda old: replace(old, cluster="other", revisions=(other,)))
    assert_refused("belongs to cluster lab", "old/cluster.yaml")
    Path("old/cluster.yaml").unlink()
    assert_refused("state belongs to cluster lab", "old/cluster.yaml")


def test_the_files_come_back_while_no_host_responds(monkeypatch):
    def refuse(_):
        raise CommandFailed("no route")

    create_backup()
    shutil.rmtree("old")
    text = TEXT.replace("127.0.0.1", "192.0.2.1")
    rewrite(records=lambda old: replace(old, revisions=(replace(CURRENT, text=text),)))
    monkeypatch.delenv("YRNODE_CONFIG")
    monkeypatch.setattr("yrnode.config.local_node.list_interfaces", dict)
    monkeypatch.setattr("yrnode.deploy.ssh.connection.AgentConnection.open", refuse)
    monkeypatch.setattr("yrnode.features.backup.restore_command.DEFAULT_FILE", "missing.yaml")
    assert "n0: no route; prepare the hosts" in run("restore", ARCHIVE, "--yes", code=1)["error"]
    assert (Path("cluster.yaml").read_text(), Path("state").exists()) == (text, False)
    assert "/ca/ca.key" in Path(".gitignore").read_text()


def test_the_first_format_opens():
    backup = read_backup(Path(__file__).parents[1] / "compat/migration/data/backup-0.8.0.tar.gz")
    assert [key.name for key in backup.keys.valid.values()] == ["team-a"]
    assert [revision.number for revision in backup.records.revisions] == [1, 2, 3]
    assert merge_export(backup.usage, Path("old/state")) > 0


def list_revisions(text, *numbers):
    return [Revision(number, f"{text} {number}") for number in numbers]


@pytest.mark.parametrize(
    ("known", "lacking"),
    [
        (list_revisions("old", 1, 2, 3, 4), []),
        (list_revisions("old", 3), [1, 2]),
        (list_revisions("rebuilt", 4), [1, 2, 3]),
        (list_revisions("rebuilt", 4, 1), [1, 2, 3]),
        (list_revisions("rebuilt", 1), [2, 3]),
        (list_revisions("rebuilt", 1, 4), [2, 3]),
        (list_revisions("rebuilt", 1, 4) + list_revisions("old", 2, 3), []),
        (list_revisions("old", *range(4, 24)), []),
        (list_revisions("rebuilt", 1, 2), None),
    ],
)
def test_the_history_gets_only_what_it_lacks_and_would_keep(known, lacking):
    """The first of the known revisions is in use."""
    selected = select_lacking_revisions(list_revisions("old", 1, 2, 3), known, [known[0].id])
    assert (selected and [revision.number for revision in selected]) == lacking


@pytest.mark.parametrize(
    ("changes", "subjects"),
    [
        ({"number": 9}, []),
        ({"text": ""}, ["cluster file"]),
        ({"generated_key": "sk-new"}, ["own API key"]),
        ({"key_digests": {"serve": "file:new"}}, ["own API key"]),
    ],
)
def test_a_newer_file_or_key_of_the_cluster_gives_a_warning(changes, subjects):
    warnings = describe_differences(CURRENT, replace(CURRENT, **changes))
    assert [line.removeprefix("the cluster keeps its ").partition(",")[0] for line in warnings] == subjects
