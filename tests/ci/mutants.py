"""Apply each mutant to a copy of the checkout, and run the tests that should find it.

python -m tests.ci.mutants [NAME_OR_NUMBER ...] [--results FILE]

The copy has its own environment, because most children of the daemon ignore PYTHONPATH.
"""

import argparse
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from tests.ci.mutant_list import MUTANTS
from tests.ci.results import read_results
from tests.support.checkout import copy_checkout
from tests.support.pages import ROOT

SHARED = (".ascend", ".versions", ".vllm", ".vllm-router")
WITH_OWN_YRNODE = ("demo", "images", "latest", "quickstart", "releases")
"""The parts of the environment that the copy lacks, because they would run a source without the mutant."""


def create_copy(copy):
    """Copy the checkout with its uncommitted changes, and give it the history and an environment."""
    # Some tests run as other users.
    copy.chmod(0o755)
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, copy], check=True)
    copy_checkout(copy)
    _copy_environment(copy)
    for name in SHARED:
        if (ROOT / name).exists():
            (copy / name).symlink_to(ROOT / name)
    argv = [copy / ".venv/bin/python", "-I", "-c", "import yrnode; print(yrnode.__file__)"]
    if not Path(imported := subprocess.check_output(argv, text=True).strip()).is_relative_to(copy / "yrnode"):
        sys.exit(f"the copy imports {imported}; use an environment with an editable installation of this checkout")


def _copy_environment(copy):
    """Link the files of the running environment, and replace those that have its path or that of the checkout."""
    old, new = Path(sys.prefix), copy / ".venv"
    new.mkdir()
    parts = [part for part in old.iterdir() if part.name not in WITH_OWN_YRNODE]
    subprocess.run(["cp", "--archive", "--link", *parts, new], check=True)
    for script in (new / "bin").iterdir():
        # The large files are compiled programs.
        if not script.is_symlink() and script.is_file() and script.stat().st_size < 10_000:
            _replace_path(script, old, new)
    for paths in (new / Path(sysconfig.get_path("purelib")).relative_to(old)).glob("*.pth"):
        _replace_path(paths, ROOT, copy)


def _replace_path(file, old, new):
    content, mode = file.read_bytes(), file.stat().st_mode
    # A write to the hard link would change the original.
    file.unlink()
    file.write_bytes(content.replace(bytes(old), bytes(new)))
    file.chmod(mode)


def _write_source(file, text):
    file.write_text(text)
    # Python would keep the bytecode of a file with the same size and second.
    shutil.rmtree(file.with_name("__pycache__"), ignore_errors=True)


def run_tests(copy, tests, log):
    """Return pytest's exit code, and its tests by outcome."""
    results = copy / ".test-mutant.jsonl"
    results.unlink(missing_ok=True)
    env = {**os.environ, "PATH": os.environ["PATH"].replace(f"{sys.prefix}/bin", f"{copy}/.venv/bin")}
    env.pop("PYTHONPATH", None)
    argv = [copy / ".venv/bin/python", "-m", "pytest", "-x", "-m", "", f"--results={results}", *tests]
    code = subprocess.run(argv, cwd=copy, env=env, stdout=log, stderr=log, check=False).returncode
    return code, {result.outcome: result.test for result in read_results(results)}


def try_mutant(copy, mutant, log):
    """Return the verdict. A failed test counts only if it passes without the mutant."""
    file = copy / "yrnode" / mutant.file
    original = file.read_text()
    if original.count(mutant.old) != 1:
        return "not run: its old text does not occur exactly once"
    _write_source(file, original.replace(mutant.old, mutant.new))
    try:
        code, outcomes = run_tests(copy, mutant.tests, log)
    finally:
        _write_source(file, original)
    if code == 1 and (test := outcomes.get("failed")):
        passes = "passed" in run_tests(copy, [test], log)[1]
        return f"found by {test}" if passes else f"not run: {test} fails without it too"
    if code:
        return f"not run: pytest exited with code {code}, as for a collection error or a missing test"
    return f"not run: {outcomes['skipped']} was skipped" if "skipped" in outcomes else "SURVIVED"


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.ci.mutants", description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="NAME_OR_NUMBER", help="default: all; numbers begin with 1")
    parser.add_argument("--results", type=Path, default=Path(os.devnull), help="also append the lines to this file")
    args = parser.parse_args()
    numbers = {key: number for number, mutant in enumerate(MUTANTS, 1) for key in (str(number), mutant.name)}
    if unknown := [name for name in args.names if name not in numbers]:
        parser.error(f"no such mutant: {', '.join(unknown)}")
    directory = ROOT / "build/mutants"
    directory.mkdir(parents=True, exist_ok=True)
    verdicts = []
    with tempfile.TemporaryDirectory(dir=directory) as copy, args.results.open("a", buffering=1) as results:
        create_copy(Path(copy))
        for number in [numbers[name] for name in args.names] or range(1, len(MUTANTS) + 1):
            mutant = MUTANTS[number - 1]
            with (directory / f"{number}.log").open("w") as log:
                verdicts.append(try_mutant(Path(copy), mutant, log))
            for output in (sys.stdout, results):
                print(f"{number} {mutant.name}: {verdicts[-1]}", file=output, flush=True)
    return 0 if all(verdict.startswith("found") for verdict in verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
