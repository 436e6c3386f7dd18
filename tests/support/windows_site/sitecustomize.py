"""Gives constants of yrnode other values in this process: see tests/support/windows.py."""

import ast
import json
import os
import sys
from importlib.machinery import PathFinder, SourceFileLoader

# The daemon's children must get the same environment as without windows.
VALUES = json.loads(os.environ.pop("YRNODE_TEST_WINDOWS"))
if other_paths := os.environ.pop("PYTHONPATH").partition(os.pathsep)[2]:
    os.environ["PYTHONPATH"] = other_paths
MODULES = {name.rpartition(".")[0] for name in VALUES}


class Loader(SourceFileLoader):
    def get_code(self, fullname):
        """The assignment itself changes, so that derived constants and default arguments follow."""
        tree = ast.parse(self.get_source(fullname))
        missing = {name for name in VALUES if name.rpartition(".")[0] == fullname}
        for statement in tree.body:
            match statement:
                case ast.Assign(targets=[ast.Name(name)]) if f"{fullname}.{name}" in missing:
                    statement.value = ast.parse(repr(VALUES[f"{fullname}.{name}"]), mode="eval").body
                    missing.remove(f"{fullname}.{name}")
        if missing:
            raise ImportError(f"{fullname} does not define {', '.join(sorted(missing))}")
        return compile(ast.fix_missing_locations(tree), self.path, "exec")


class Finder:
    @staticmethod
    def find_spec(fullname, path=None, target=None):
        if fullname not in MODULES:
            return None
        spec = PathFinder.find_spec(fullname, path)
        spec.loader = Loader(fullname, spec.origin)
        return spec


sys.meta_path.insert(0, Finder)
