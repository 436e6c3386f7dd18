"""The files of a node beside its cluster file: certificates, secrets and the router's script."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from yrnode.config.cluster import Cluster
from yrnode.config.etcd import CA, CERT, KEY
from yrnode.config.load import ClusterFile
from yrnode.config.paths import DEFAULT_FILE
from yrnode.deploy.hosts.fleet import HostsFailed
from yrnode.model.text import shorten_names
from yrnode.programs.etcd.certificate_authority import CA_KEY, SHARED, are_different_authorities, issue_certificates
from yrnode.util.synced_files import create_directory, replace_file

SECRET = 0o600
PUBLIC = 0o644
KEY_SCRIPT_SUFFIX = ".key.sh"
"""Such a script of `env_from` is copied. The others belong to their hosts, as those of CANN do."""
Present = Mapping[Path, bytes]
"""The contents of the files that a host already has, by path."""


@dataclass(frozen=True)
class File:
    content: bytes
    mode: int


def list_named_files(cluster: Cluster) -> list[tuple[Path, int]]:
    """Return the secret files and the router's script that the cluster file names, each with its file mode."""
    secrets = (
        [file for receiver in cluster.notify.receivers.values() for file in receiver.files] if cluster.notify else []
    )
    secrets += [cluster.etcd.auth.password_file] if cluster.etcd.auth else []
    secrets += list_key_scripts(cluster)
    scripts = [cluster.router.script] if cluster.router and cluster.router.script else []
    return [*((file, SECRET) for file in secrets), *((file, PUBLIC) for file in scripts)]


def list_key_scripts(cluster: Cluster) -> list[Path]:
    return [script for script in cluster.env_scripts if script.name.endswith(KEY_SCRIPT_SUFFIX)]


def read_named_files(file: ClusterFile, on_hosts: Cluster) -> dict[Path, File]:
    """Read the secrets and scripts that the cluster file names and this machine has, by their paths on the hosts.

    The directory of the cluster file stands for /etc/yrnode.
    """
    config_dir = Path(DEFAULT_FILE).parent
    found = {}
    for (local, _), (path, mode) in zip(list_named_files(file.cluster), list_named_files(on_hosts), strict=True):
        source = file.path.parent / path.relative_to(config_dir) if config_dir in path.parents else local
        if source.is_file():
            found[path] = File(source.read_bytes(), mode)
    return found


class Certificates:
    """Issues etcd's TLS certificates for the hosts that lack them.

    It works in a temporary copy of the operator's directory `ca`, which only `save` changes.
    """

    def __init__(self, cluster: Cluster, ca_dir: Path, scratch: Path) -> None:
        self.ca_dir = ca_dir
        self.has_other_authority = False
        """Whether `issue` has found that the directory `ca` exists, but has another CA than the hosts."""
        self._cluster = cluster
        self._copy = scratch / "ca"
        tls = None if cluster.etcd.external or cluster.has_own_certificates else cluster.etcd.tls
        directory = tls.directory if tls else None
        self.paths = [directory / name for name in (CA, CERT, KEY)] if directory else []

    @property
    def creates_authority(self) -> bool:
        return self._copy.exists() and not (self.ca_dir / CA_KEY).exists()

    def issue(self, hosts: Mapping[str, Present]) -> dict[str, dict[Path, File]]:
        """Issue certificates for the nodes that lack some, and return their files by node. Raises HostsFailed.

        If no node lacks any, the directory `ca` is not needed.
        """
        if not self.paths:
            return {}
        authorities = {name: present[self.paths[0]] for name, present in hosts.items() if self.paths[0] in present}
        self._reject_mixed_authorities(authorities)
        has_authority = (self.ca_dir / CA).exists()
        if authorities and has_authority:
            installed = next(iter(authorities.values()))
            self.has_other_authority = are_different_authorities((self.ca_dir / CA).read_bytes(), installed)
        lacking = [name for name, present in hosts.items() if not present.keys() >= set(self.paths)]
        if not lacking:
            return {}
        if authorities and (self.has_other_authority or not has_authority):
            problem = f"it needs a certificate, but the cluster's CA is not in {self.ca_dir}"
            advice = "restore the directory ca that was beside the cluster file at the first deployment"
            raise HostsFailed((name, f"{problem}; {advice}") for name in lacking)
        if (self.ca_dir / CA_KEY).exists():
            shutil.copytree(self.ca_dir, self._copy)
        elif (self.ca_dir / CA).exists():
            problem = f"it needs a certificate, but {self.ca_dir / CA_KEY} is missing; restore that from your backup"
            raise HostsFailed((name, problem) for name in lacking)
        source = f"{SHARED}/{self.paths[0].parent.name}"
        issue_certificates(self._copy, {source: [node.address for node in self._cluster.nodes.values()]})
        files = {
            p: File((self._copy / source / p.name).read_bytes(), SECRET if p.name == KEY else PUBLIC)
            for p in self.paths
        }
        return dict.fromkeys(lacking, files)

    def _reject_mixed_authorities(self, authorities: Mapping[str, bytes]) -> None:
        """Raise HostsFailed if the hosts have different CAs. `authorities` has each node's CA certificate."""
        contents = [content for content, _ in Counter(authorities.values()).most_common()]
        foreign = [content for content in contents[1:] if are_different_authorities(contents[0], content)]
        if foreign:
            usual = shorten_names([name for name, content in authorities.items() if content not in foreign])
            problem = f"its certificates were signed by a different CA than those of {usual}"
            advice = f"remove the wrong ones from {self.paths[0].parent}, and deploy with the directory ca"
            raise HostsFailed((name, f"{problem}; {advice}") for name in authorities if authorities[name] in foreign)

    def save(self) -> None:
        """Write the new files to the operator's directory `ca`. Call this before a host gets a certificate.

        Each file is replaced atomically, and the CA's key is first.
        """
        for source in sorted(self._copy.rglob("*.*"), key=lambda path: path.name != CA_KEY):
            target = self.ca_dir / source.relative_to(self._copy)
            if source.is_file() and not (target.exists() and target.read_bytes() == source.read_bytes()):
                create_directory(self.ca_dir, 0o700)
                create_directory(target.parent, 0o711)
                replace_file(target, source.read_bytes())
                shutil.copymode(source, target)
