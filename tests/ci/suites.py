"""Which tests each target of the Makefile runs, and how many at once. Marks and folders decide."""

from typing import NamedTuple

from tests.ci.acceptance import SCENARIOS

KINDS = ("arm", "ascend", "vllm", "slow", "long")
"""A test without one of these marks is fast."""
QUICK_PATHS = (
    "tests/docs",
    "tests/explain",
    "tests/interface",
    "tests/model",
    "tests/node/operator",
    "tests/node/revisions",
    "tests/node/test_one_node.py",
    "tests/policy",
    "tests/simulation",
    "tests/test_layers.py",
    "tests/test_one_way.py",
)
"""`make test` runs their fast tests: decisions, the rules of the source and the interface, and one real stack."""


class Run(NamedTuple):
    """One run of pytest, with `jobs` files at once."""

    name: str
    marks: str
    jobs: int
    arguments: tuple = ()


def split_by_weight(marks, arguments=()):
    """A cluster that is starved of CPU time loses nodes, so heavy stacks run alone. The others mostly wait."""
    return (
        Run("light stacks", f"({marks}) and not heavy", 3, arguments),
        Run("heavy stacks", f"({marks}) and heavy", 1, arguments),
    )


_NOT_FAST = " or ".join(KINDS)
_QUICK = Run("decisions and one stack", f"not ({_NOT_FAST})", 3, QUICK_PATHS)
_EFFECTS = Run("effects", _QUICK.marks, 4, tuple(f"--ignore={path}" for path in QUICK_PATHS))
_SCENARIOS = tuple(sorted({f"tests/{test}" for tests in SCENARIOS.values() for test in tests}))

SUITES = {
    "quick": (_QUICK,),
    "effects": (_EFFECTS,),
    "acceptance": (_EFFECTS, *split_by_weight(_NOT_FAST, _SCENARIOS)),
    "long": split_by_weight("long and not (slow or vllm or ascend)"),
    "slow": split_by_weight("slow", ("--ignore=tests/versions",)),
    "all": (_QUICK, _EFFECTS, *split_by_weight(f"({_NOT_FAST}) and not (foreign or arm)")),
    "foreign": (Run("foreign programs", "foreign", 1),),
}
