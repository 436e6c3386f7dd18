"""Give a parsed cluster file the defaults of a secured cluster (`Revision.is_secured`)."""

from dataclasses import replace

from yrnode.config.load import ClusterFile


def secure_file(found: ClusterFile) -> ClusterFile:
    return replace(found, cluster=found.cluster.with_security(True))
