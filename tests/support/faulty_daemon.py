"""The real yrnode, in which one function raises while the file `fault` exists beside the cluster file.

Arguments: the function as `module:Class.method`, `before` or `after` it has done its work, then the command line.
"""

import sys

if __name__ == "__main__":
    # modules of this directory have the names of other packages
    del sys.path[0]

import pkgutil
from pathlib import Path

from yrnode.cli.main import main

MESSAGE = "injected fault"


def build_prefix(function, when="before"):
    return sys.executable, __file__, function, when


def inject_fault(function, when, switch):
    module, _, path = function.partition(":")
    parent, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(f"{module}:{parent}")
    original = getattr(owner, name)

    def faulty(*arguments, **options):
        if not switch.exists():
            return original(*arguments, **options)
        if when == "after":
            original(*arguments, **options)
        raise ZeroDivisionError(MESSAGE)

    setattr(owner, name, faulty)


if __name__ == "__main__":
    function, when = sys.argv[1:3]
    del sys.argv[:3]
    inject_fault(function, when, Path(sys.argv[sys.argv.index("--config") + 1]).with_name("fault"))
    sys.exit(main())
