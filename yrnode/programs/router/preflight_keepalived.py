"""Check that the installed keepalived can read the configuration that it gets."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path

from yrnode.model.layout import KEEPALIVED
from yrnode.process.paths import read_text
from yrnode.programs.base.preflight.command import run_command
from yrnode.programs.base.preflight.finding import Finding, PreflightContext
from yrnode.programs.base.spec.environment import find_program
from yrnode.programs.router import keepalived_spec
from yrnode.programs.router.address_files import find_unquotable, format_config_flag, format_keepalived_config

NAME = "keepalived"
_UNKNOWN_KEYWORD = re.compile(r"Unknown keyword '(\w+)'")


def check_keepalived(context: PreflightContext) -> list[Finding]:
    host = context.host
    settings = keepalived_spec.build_settings(host)
    if settings is None:
        return []
    own_key = f"nodes.{host.node}"
    run_dir_key = f"{own_key}.run_dir" if host.cluster.nodes[host.node].run_dir else "run_dir"
    for key, text in {run_dir_key: str(host.get_run_dir(KEEPALIVED)), f"{own_key}.nic": settings.nic}.items():
        if part := find_unquotable(text):
            message = f"{key}: it has {part!r}, which the files for router.address cannot express"
            return [Finding.blocker(NAME, message, "", "use a name without it")]
    program = keepalived_spec.list_executables(host)[0]
    with tempfile.TemporaryDirectory(prefix="yrnode-keepalived-") as name:
        directory = Path(name)
        config, log = directory / "keepalived.conf", directory / "log"
        config.write_text(format_keepalived_config(settings, directory, config))
        flags = f"--config-test={log}", format_config_flag(config)
        error = run_command([*find_program(program.argv, program.env), *flags], program.env).error
        return [_evaluate_test(error, read_text(log))]


def _evaluate_test(error: str, log: str) -> Finding:
    """At a start it only logs an unknown keyword. It would then keep the address during a drain, for example."""
    if unknown := _UNKNOWN_KEYWORD.search(log):
        message = f"bin.keepalived does not know the keyword {unknown[1]}"
        return Finding.blocker(NAME, message, "all keywords of its configuration", "install 2.1.5 or later")
    if error:
        reason = log.strip().partition("\n")[0] or error
        return Finding.not_applicable(NAME, f"not tested, because its --config-test has failed: {reason}")
    return Finding.ok(NAME, "it accepts its configuration")
