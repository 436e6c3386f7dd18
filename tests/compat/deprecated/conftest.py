from tests.cli.conftest import api, file, node, port, run_main

__all__ = ["api", "file", "node", "port", "run_main"]
