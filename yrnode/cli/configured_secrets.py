"""The secrets of a node's configuration, for commands that show logs."""

import contextlib

from yrnode.cli.client import DaemonLocation
from yrnode.config.load import parse_leniently
from yrnode.config.yaml import parse_yaml
from yrnode.model.errors import UsageError
from yrnode.node.revisions.files import RevisionFiles
from yrnode.programs.known_secrets import list_file_secrets
from yrnode.util import threads

STATE_TIMEOUT_S = 5.0
"""How long to wait for `state_dir`, in commands that also work without it."""


def list_configured_secrets(location: DaemonLocation) -> list[str]:
    """Return the secrets of the cluster file and of all saved revisions, because logs outlast a rollout."""
    files = RevisionFiles(location.state_dir)
    documents = [parse_leniently(location.file)]
    with contextlib.suppress(OSError):
        revisions = threads.call_with_timeout(lambda: list(map(files.load_text, files.list_ids())), STATE_TIMEOUT_S)
        for revision in filter(None, revisions or ()):
            with contextlib.suppress(UsageError):
                documents.append(parse_yaml(revision.text.encode(), location.file, is_stored=True).data)
    return [secret for data in documents for secret in list_file_secrets(data, location.file)]
