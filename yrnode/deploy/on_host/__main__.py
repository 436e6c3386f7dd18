"""`python -m yrnode.deploy.on_host FUNCTION FILE`: call a function with the JSON in the file."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, get_type_hints

from pydantic import TypeAdapter
from pydantic_core import to_json

from yrnode.deploy.on_host.context_lengths import read_context_lengths
from yrnode.deploy.on_host.datasystem import find_datasystems
from yrnode.deploy.on_host.inspection import inspect_node, read_daemon_command
from yrnode.deploy.on_host.outdated_processes import find_outdated_processes
from yrnode.deploy.on_host.survey import survey_host
from yrnode.deploy.on_host.trial import collect_node, verify_node
from yrnode.model.errors import UsageError

FUNCTIONS: dict[str, Callable[[Any], object]] = {
    "find_datasystems": find_datasystems,
    "find_outdated_processes": find_outdated_processes,
    "inspect_node": inspect_node,
    "read_context_lengths": read_context_lengths,
    "read_daemon_command": read_daemon_command,
    "survey_host": survey_host,
    "verify_node": verify_node,
    "collect_node": collect_node,
}

if __name__ == "__main__":
    function = FUNCTIONS[sys.argv[1]]
    request = TypeAdapter(get_type_hints(function)["request"]).validate_json(Path(sys.argv[2]).read_bytes())
    try:
        print(to_json(function(request), ensure_ascii=True).decode())
    except UsageError as e:
        sys.exit("; ".join(e.lines))
