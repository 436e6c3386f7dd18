"""`yrnode import`: convert the guides' deployment scripts to a cluster file. The scripts are read, never run."""

from __future__ import annotations

import argparse
import sys
from typing import TYPE_CHECKING

from yrnode.cli.table import print_result
from yrnode.model.errors import UsageError

if TYPE_CHECKING:
    from yrnode.interface.commands import ImportJson, ImportNoteJson
    from yrnode.script_importer.import_notes import ImportNote


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", metavar="FILE", help="the scripts of all nodes of the cluster")
    parser.add_argument(
        "--deployment", choices=("merged", "separated"), help="which deployment of deploy_env.sh to convert"
    )


def run(args: argparse.Namespace) -> int:
    """Print the file to stdout and the notes to stderr. Return 1 if the user has to complete the file."""
    try:
        from yrnode.script_importer.cluster_file import import_scripts
    except ModuleNotFoundError as error:
        if error.name not in ("tree_sitter", "tree_sitter_bash"):
            raise
        message = "yrnode import needs two more packages; run: pip install 'yrnode[import]'"
        raise UsageError(message) from None

    result = import_scripts(args.files, args.deployment)
    notes = vars(result.notes)
    if args.output == "json":
        answer: ImportJson = {
            "file": result.text,
            "dropped": _format_notes(result.notes.dropped),
            "not_read": _format_notes(result.notes.not_read),
            "unresolved": _format_notes(result.notes.unresolved),
        }
        print_result(args, answer, ())
    else:
        print(result.text, end="")
    for kind, found in notes.items():
        for note in found:
            print(f"{kind.replace('_', ' ')}: {note}", file=sys.stderr)
    return 1 if result.notes.not_read or result.notes.unresolved else 0


def _format_notes(notes: list[ImportNote]) -> list[ImportNoteJson]:
    return [{"file": note.file, "line": note.line, "text": note.text, "reason": note.reason} for note in notes]
