"""Check that the installed keepalived and nft can read the files that they get."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

from yrnode.process.paths import read_text
from yrnode.programs.base.preflight.command import CommandResult, run_command
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.router import keepalived_spec
from yrnode.programs.router.address_files import format_config_flag, format_keepalived_config, format_rules

NAME = "keepalived"
_CRASH = re.compile(r"exit code (-6|-11):")
"""SIGABRT or SIGSEGV."""
_UNKNOWN_KEYWORD = re.compile(r"Unknown keyword '(\w+)'")


def check_keepalived(context: PreflightContext) -> list[Finding]:
    host = context.host
    settings = keepalived_spec.build_settings(host)
    if settings is None:
        return []
    if problem := keepalived_spec.describe_unquotable_name(host):
        return [Finding.blocker(NAME, problem)]
    program, nft = keepalived_spec.list_executables(host)
    with tempfile.TemporaryDirectory(prefix="yrnode-keepalived-") as name:
        directory = Path(name)
        config, log = directory / "keepalived.conf", directory / "log"
        config.write_text(format_keepalived_config(settings, directory, config))
        flags = f"--config-test={log}", format_config_flag(config)
        error = run_command([*find_program(program.argv, program.env), *flags], program.env).error
        rules = directory / "rules.nft"
        rules.write_text(format_rules(settings))
        checked = run_command([*find_program(nft.argv, nft.env), "--check", "--file", str(rules)], nft.env)
        return [_evaluate_test(error, read_text(log)), *_evaluate_rules(checked)]


def _evaluate_rules(result: CommandResult) -> list[Finding]:
    """Warn if nft cannot parse the rules.

    Errors of the kernel do not count, because a check may lack the privileges or the modules of a start.
    """
    syntax_error = re.search("syntax error.*", result.stderr)
    if not syntax_error and not _CRASH.match(result.error):
        return []
    reason = syntax_error[0] if syntax_error else "it crashes"
    message = f"bin.nft cannot read the rules of router.address, so keepalived would not start: {reason}"
    return [Finding.warning(NAME, message, "", "install a newer nftables")]


def _evaluate_test(error: str, log: str) -> Finding:
    """Evaluate keepalived's test of its configuration.

    At a start it only logs an unknown keyword. It would then keep the address during a drain, for example.
    """
    if unknown := _UNKNOWN_KEYWORD.search(log):
        message = f"bin.keepalived does not know the keyword {unknown[1]}"
        return Finding.blocker(NAME, message, "all keywords of its configuration", "install 2.1.5 or later")
    if error:
        reason = log.strip().partition("\n")[0] or error
        return Finding.not_applicable(NAME, f"not tested, because its --config-test failed: {reason}")
    return Finding.ok(NAME, "it accepts its configuration")
