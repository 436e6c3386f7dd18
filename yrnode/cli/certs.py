"""`yrnode certs`: creates or renews the certificates of yrnode's own etcd."""

from __future__ import annotations

import argparse
import contextlib
import shlex
import shutil
import time
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.cli.exit_signals import exit_on_signals
from yrnode.cli.running_config import find_running_config
from yrnode.cli.table import print_result
from yrnode.config.certificates import read_expiry
from yrnode.config.cluster import Cluster
from yrnode.config.etcd import CA, CERTS_DIR
from yrnode.config.load import load_cluster
from yrnode.config.local_node import find_interface, list_local_nodes
from yrnode.config.paths import find_file
from yrnode.deploy.hosts.certificate_copies import install_certificates
from yrnode.deploy.hosts.fleet import format_by_node
from yrnode.model.errors import UsageError
from yrnode.model.grouping import group_pairs
from yrnode.model.text import shorten_names
from yrnode.node.revisions.files import RevisionFiles
from yrnode.programs.etcd.certificate_authority import CA_KEY, SHARED, are_different_authorities, issue_certificates

if TYPE_CHECKING:
    from yrnode.interface.commands import CertificatesJson

CREATED = "Created a new CA: nodes with files of a previous CA cannot connect until they have the new files."
RENEWED = (
    "Renewed with the existing CA. Before the old files expire, copy these, and restart etcd and the worker on one "
    "node after another."
)
OTHER_CA = (
    "CAUTION: this node uses another CA ({installed}), and rejects nodes with these files. To add a node or to "
    "renew, copy nothing: put the original directory ca in place of {ca_dir}, and run this again."
)
BACKUP = "Keep a backup of {ca_dir} on another machine: without its {key}, no node can be added."
ADDING = "To add a node: add it to the cluster file, run `yrnode certs` again, and copy the files to that node."
OMITTED = "The running revision has nodes that this file lacks. If they stay, copy their files too."
STILL_OPEN = (
    "This cluster runs without certificates. Until the steps below are done, a node with an empty disk can join only "
    "without these files."
)
RESTART = """\
If the cluster has run before, this interrupts the service. Run each command on all nodes before the next one:
  systemctl stop yrnode
  yrnode apply --local{options}
  systemctl start yrnode"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--shared",
        action="store_true",
        help="write one directory for all nodes, spares included, instead of one for each; later runs keep this form",
    )
    parser.add_argument(
        "--install",
        action="store_true",
        help="also copy the files to the nodes, over ssh; for a node that is not reached, print the command",
    )
    parser.epilog = (
        "The CA and all files are written to the directory ca beside the cluster file. Keep a backup of it: its "
        "ca.key signs the certificates of new nodes and the renewed ones. Existing keys are kept."
    )


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    """Create the files, and copy them to each node, or print the command for that."""
    file = Path(find_file(args.config)).absolute()
    written = load_cluster(file)
    running, home = written, file.parent if args.install and list_local_nodes(written) else CERTS_DIR.parent
    has_run = False
    with contextlib.suppress(UsageError):
        config = find_running_config(args)
        if has_run := bool(config.revisions):
            running, home = config.cluster, Path(RevisionFiles(config.location.state_dir).load_state().file).parent
    # A new node needs its files before `apply`, and a node that the file lacks needs them until then.
    etcd = written.etcd if written.etcd.tls or running.has_own_certificates else running.etcd
    cluster = written.model_copy(update={"nodes": running.nodes | written.nodes, "etcd": etcd})
    is_default = written.etcd.tls is None and not written.network.trusted
    if args.install and is_default and written.has_one_node and not written.etcd.external:
        raise UsageError("certs: a single node creates its own certificates; --install is for several, or etcd.tls")
    destination = _find_destination(cluster, home if args.install else CERTS_DIR.parent)
    ca_dir = file.parent / "ca"
    is_new = not ca_dir.exists()
    is_shared = args.shared or (ca_dir / SHARED).exists() or (args.install and is_new)
    sources = {name: f"{SHARED if is_shared else name}/{destination.name}" for name in cluster.nodes}
    addresses = group_pairs((source, cluster.nodes[name].address) for name, source in sources.items())
    title = RENEWED if (ca_dir / CA_KEY).exists() else CREATED
    if args.install and title == CREATED and (destination / CA).exists():
        advice = "run this on the machine that has the directory ca; for a new CA, first remove them from all nodes"
        raise UsageError(f"certs: this node already has certificates in {destination}; {advice}")
    issue_certificates(ca_dir, addresses)
    valid_until = time.strftime("%Y-%m-%d", time.gmtime(read_expiry(ca_dir / CA)))
    commands = {
        name: _build_copy_command(ca_dir / sources[name], node.address, destination)
        for name, node in written.nodes.items()
    }
    issued = f"{ca_dir / SHARED / destination.name}: one certificate" if is_shared else f"{ca_dir}: certificates"
    lines = [f"{issued} for {', '.join(written.nodes)}, valid until {valid_until}.", title]
    with contextlib.suppress(OSError):
        if are_different_authorities((ca_dir / CA).read_bytes(), (destination / CA).read_bytes()):
            lines.append(OTHER_CA.format(installed=destination / CA, ca_dir=ca_dir))
    lines += [BACKUP.format(ca_dir=ca_dir, key=CA_KEY), ADDING]
    if running.nodes.keys() - written.nodes.keys():
        lines.append(OMITTED)
    if args.install:
        try:
            failures = install_certificates(written, {n: ca_dir / sources[n] for n in written.nodes}, destination)
        except UsageError:
            # A second CA would be mistaken for that of the cluster.
            if is_new:
                shutil.rmtree(ca_dir)
            raise
        if installed := [name for name in written.nodes if name not in failures]:
            lines.append(f"Installed in {destination} on {shorten_names(installed)}.")
        lines += (f"NOT installed on {line}" for line in format_by_node(failures.items()))
        commands = {name: commands[name] for name in failures}
    if commands:
        lines += ["Copy the files to the nodes:", *(f"  {command}" for command in commands.values())]
    needs_key = cluster.etcd.tls is None and not (args.install and is_default)
    if needs_key:
        lines += [f"Then set `tls: {destination}` under `etcd:` in the cluster file of every node."]
    if args.install and is_default and has_run and not running.is_secured:
        lines.append(STILL_OPEN)
    if (running.etcd.tls is None or running.has_own_certificates) and (has_run or needs_key):
        lines.append(RESTART.format(options="" if needs_key or running.is_secured else " --secure"))
    result: CertificatesJson = {"directory": str(ca_dir), "valid_until": valid_until, "copy": commands}
    print_result(args, result, lines)
    return 0


def _find_destination(cluster: Cluster, home: Path) -> Path:
    """Return the directory in which every node expects its certificates. `home`: that of its cluster file."""
    if cluster.etcd.external:
        raise UsageError("etcd.external: yrnode does not run this etcd; create its certificates where it is managed")
    tls = cluster.etcd.tls
    if tls is None:
        return home / CERTS_DIR.name
    if tls.directory is None:
        raise UsageError(f"etcd.tls names files of another CA; renew them there, or write `tls: {CERTS_DIR}`")
    return tls.directory


def _build_copy_command(source: Path, address: str, destination: Path) -> str:
    mkdir = shlex.join(["mkdir", "-p", str(destination.parent)])
    if find_interface(address) is not None:
        # Existing files keep their owner, since etcd may run as another user.
        return f"{mkdir} && {shlex.join(['cp', '-r', '--preserve=mode', str(source), f'{destination.parent}/'])}"
    if shlex.quote(str(destination.parent)) != str(destination.parent):
        # Only some versions of scp pass the remote path through a shell, so no quoting is right for all.
        pack = shlex.join(["tar", "-C", str(source.parent), "-cf", "-", source.name])
        unpack = shlex.join(["tar", "-C", str(destination.parent), "--overwrite", "--no-same-owner", "-xpf", "-"])
        return f"{pack} | {shlex.join(['ssh', f'root@{address}', f'{mkdir} && {unpack}'])}"
    copy = shlex.join(["scp", "-pr", str(source), f"root@{address}:{destination.parent}/"])
    return f"{shlex.join(['ssh', f'root@{address}', mkdir])} && {copy}"
