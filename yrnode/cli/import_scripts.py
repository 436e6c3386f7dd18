"""`yrnode import`: convert the guides' deployment scripts to a cluster file. The scripts are read, never run."""

import argparse
import sys
from dataclasses import asdict

from yrnode.cli.table import print_result
from yrnode.importer.cluster_file import import_scripts
from yrnode.importer.model.import_notes import format_notes
from yrnode.importer.next_steps import list_copy_steps
from yrnode.importer.proof.comparison import prove_import
from yrnode.model.text import WARNING_MARK, sanitize_text


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("files", nargs="+", metavar="FILE", help="the scripts of all nodes of the cluster")
    parser.add_argument(
        "--deployment", choices=("merged", "separated"), help="which deployment of deploy_env.sh to convert"
    )


def run(args: argparse.Namespace) -> int:
    """Print the file to stdout, and the rest to stderr. Return 1 if the user has to complete it."""
    result = import_scripts(args.files, args.deployment)
    notes = result.notes
    proof = prove_import(result.text, result.processes, notes)
    steps = [*list_copy_steps(proof.relative_scripts), *result.next_steps]
    answer = {
        "file": result.text,
        **{kind: list(map(asdict, dict.fromkeys(found))) for kind, found in vars(notes).items()},
        "warnings": proof.warnings,
        "next": steps,
        "compared": proof.compared,
        "intended": [{"text": text, "reason": reason} for text, reason in proof.intended.items()],
    }
    print_result(args, answer, [result.text.removesuffix("\n")])
    lines = [
        *format_notes("unresolved", notes.unresolved),
        *format_notes("not read", notes.not_read, is_complete=True),
        *(f"{WARNING_MARK}{warning}" for warning in proof.warnings),
        *(f"next: {step}" for step in steps),
        *format_notes("dropped", notes.dropped),
        *format_notes("read", notes.read),
        f"compared: {proof.describe()}",
    ]
    print(*map(sanitize_text, lines), sep="\n", file=sys.stderr)
    return 1 if notes.not_read or notes.unresolved else 0
