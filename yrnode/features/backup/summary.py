"""Describe the content of a backup, for both commands."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from yrnode.features.backup.archive import Backup
from yrnode.features.backup.local_files import list_lacks
from yrnode.model.text import sanitize_text
from yrnode.node.operator.cluster_records import list_key_names

if TYPE_CHECKING:
    from yrnode.interface.backup import BackupContentJson


def describe_content(path: Path, backup: Backup) -> BackupContentJson:
    return {
        "path": str(path),
        "cluster": backup.records.cluster,
        "created_at": backup.manifest.created_at,
        "revision": backup.records.current.number,
        "keys": list_key_names(backup.keys.valid.values()),
        "files": sorted({backup.manifest.file_name, *backup.files}),
        "lacks": list_lacks(backup),
    }


def format_content(backup: Backup, content: BackupContentJson) -> list[str]:
    moment = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(content["created_at"]))
    folders = (f"{name.partition('/')[0]}/" if "/" in name else name for name in content["files"])
    revoked = len(backup.keys.by_hash) - len(backup.keys.valid)
    own_key = ["the generated API key"] if backup.records.current.generated_key else []
    lines = [
        f"backup of cluster {content['cluster']}, made {moment} by {backup.manifest.created_by}",
        f"  files:       {', '.join([*dict.fromkeys(folders), *own_key])}",
        f"  revision:    {content['revision']}, and {len(backup.records.revisions) - 1} earlier",
        f"  valid keys:  {', '.join(content['keys']) or 'no named ones'}",
        f"  revocations: {revoked}",
        *(f"  it lacks {text}" for text in content["lacks"]),
    ]
    return list(map(sanitize_text, lines))
