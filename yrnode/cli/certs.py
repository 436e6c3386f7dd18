"""`yrnode certs`: creates or renews the certificates of yrnode's own etcd."""

from __future__ import annotations

import argparse
import contextlib
import shlex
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
from yrnode.config.local_node import find_interface
from yrnode.config.paths import find_file
from yrnode.model.errors import UsageError
from yrnode.model.grouping import group_pairs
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
RESTART = """\
If the cluster has run before, this interrupts the service. Run each command on all nodes before the next one:
  systemctl stop yrnode
  yrnode apply --local
  systemctl start yrnode"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--shared",
        action="store_true",
        help="write one directory for all nodes, spares included, instead of one for each; later runs keep this form",
    )
    parser.epilog = (
        "The CA and all files are written to the directory ca beside the cluster file. Keep a backup of it: its "
        "ca.key signs the certificates of new nodes and the renewed ones. Existing keys are kept."
    )


@exit_on_signals()
def run(args: argparse.Namespace) -> int:
    """Create the files, and print the command that copies them to each node."""
    file = Path(find_file(args.config)).absolute()
    written = load_cluster(file)
    try:
        running = find_running_config(args).cluster
    except UsageError:
        running = written
    # A new node needs its files before `apply`, and a node that the file lacks needs them until then.
    etcd = written.etcd if written.etcd.tls else running.etcd
    cluster = written.model_copy(update={"nodes": running.nodes | written.nodes, "etcd": etcd})
    destination = _find_destination(cluster)
    ca_dir = file.parent / "ca"
    is_shared = args.shared or (ca_dir / SHARED).exists()
    sources = {name: f"{SHARED if is_shared else name}/{destination.name}" for name in cluster.nodes}
    addresses = group_pairs((source, cluster.nodes[name].address) for name, source in sources.items())
    title = RENEWED if (ca_dir / CA_KEY).exists() else CREATED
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
    lines += ["Copy the files to the nodes:", *(f"  {command}" for command in commands.values())]
    if cluster.etcd.tls is None:
        lines += [f"Then set `tls: {destination}` under `etcd:` in the cluster file of every node."]
    if running.etcd.tls is None:
        lines.append(RESTART)
    result: CertificatesJson = {"directory": str(ca_dir), "valid_until": valid_until, "copy": commands}
    print_result(args, result, lines)
    return 0


def _find_destination(cluster: Cluster) -> Path:
    """Return the directory in which every node expects its certificates."""
    if cluster.etcd.external:
        raise UsageError("etcd.external: yrnode does not run this etcd; create its certificates where it is managed")
    tls = cluster.etcd.tls
    if tls is None:
        return CERTS_DIR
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
