"""The kinds of deployment in tests/importer/deployments: a folder for each, with a folder for each node."""

import contextlib
import io
import json
import re
from collections.abc import Mapping
from pathlib import Path

from yrnode.cli.main import main

DEPLOYMENTS = Path(__file__).parents[1] / "importer/deployments"
KINDS = sorted(path.name for path in DEPLOYMENTS.iterdir())


def copy_deployment(kind: str, directory: Path, replacements: Mapping[str, str]) -> list[Path]:
    """Copy its files, and return the scripts. `replacements`: by pattern, for their texts and folders."""

    def replace(text: str) -> str:
        for pattern, replacement in replacements.items():
            text = re.sub(pattern, replacement, text)
        return text

    copies = []
    for path in sorted((DEPLOYMENTS / kind).glob("*/*")):
        copies.append(directory / kind / replace(path.parent.name) / path.name)
        copies[-1].parent.mkdir(parents=True, exist_ok=True)
        copies[-1].write_text(replace(path.read_text()))
    return [copy for copy in copies if copy.suffix == ".sh"]


def run_command(*words: object):
    """Run yrnode in this process, and return its JSON. It must exit with 0."""
    with contextlib.redirect_stdout(io.StringIO()) as out, contextlib.redirect_stderr(io.StringIO()) as err:
        code = main([*map(str, words), "-o", "json"])
    assert code == 0, err.getvalue() or out.getvalue()
    return json.loads(out.getvalue())


def import_deployment(kind: str, directory: Path, replacements: Mapping[str, str] | None = None) -> Path:
    """Return the cluster file. vLLM's files in /srv/etc are those beside the first script."""
    replacements = {"/srv/etc/": f"{directory}/{kind}/192.0.2.21/", **(replacements or {})}
    file = directory / f"{kind}.yaml"
    file.write_text(run_command("import", *copy_deployment(kind, directory, replacements))["file"])
    return file
