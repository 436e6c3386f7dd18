"""Which tests each target of the Makefile runs. Marks and folders decide."""

from typing import NamedTuple

from tests.ci.acceptance import SCENARIOS
from tests.support.ascend_releases import find_release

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
RELEASE_PATHS = ("tests/arm/", "tests/packaging/", "tests/versions/")
"""Their tests that are not fast get the mark `release`, as do `foreign` ones, vLLM on CPU and older labs."""
OLDER_LABS_IN_ALL = {("tests/ascend/test_failed_loads.py", "0.23.0.post1")}
"""`make test-all` also runs each of these files on this older release, because they guard against wrong responses."""
SCENARIO_TESTS = tuple(sorted({f"tests/{test}" for tests in SCENARIOS.values() for test in tests}))
"""They get the mark `scenario`."""
LARGE_INSTALLATIONS = {
    "vllm": "vllm-lab",
    "arm": "arm-package",
    "tests/versions/test_other_versions.py": "other-versions",
    "tests/scenarios/clients/test_vllm_router.py": ".versions/vllm-router-0.2.0/.done",
    "tests/relay/test_behind_litellm.py": ".versions/litellm-1.117.1/.done",
    "tests/ascend/test_real_agents.py": "coding-agents",
    "tests/ascend/test_pool_loads.py": "mooncake",
    "tests/ascend/test_seeded_pool_faults.py": "mooncake",
    "tests/deploy/test_real_pool.py": "mooncake",
    "tests/demo/test_faults_in_real_text.py": "chat-model",
    "tests/demo/test_real_collapse.py": "chat-model",
    "tests/demo/test_real_model.py": "chat-model",
}
"""The target of the Makefile that the tests with a mark or of a file need."""


class Selection(NamedTuple):
    marks: str
    arguments: tuple = ()
    required: tuple = ()
    """Unless the user selects a part, each of these names must match a test."""


class Suite(NamedTuple):
    """The fast tests run first, and then the queue with the others."""

    fast: Selection | None = None
    queued: Selection | None = None
    fast_jobs: int = 4
    seeded_faults_s: int = 0
    """The default of YRNODE_TEST_FAULTS_S. With 0, each kind of seeded fault occurs once."""


def list_names(test_id):
    """Return the names that select a test: that of its file, that of its function, and its own."""
    return {test_id.partition("::")[0], test_id.partition("[")[0], test_id}


def list_installations(tests):
    """Return the targets of the Makefile for the large programs that these tests need."""
    needs = {need for test in tests for need in (test.file, *test.marks)}
    labs = {f".ascend/{find_release(test.id)}/.installed" for test in tests if "ascend" in test.marks}
    return [target for need, target in LARGE_INSTALLATIONS.items() if need in needs] + sorted(labs)


def _by_default(paths):
    """Return the arguments with which pytest collects these paths, unless the user names others."""
    return ("-o", f"testpaths={' '.join(paths)}")


_NOT_FAST = f"({' or '.join(KINDS)})"
_FAST = f"not {_NOT_FAST}"
_SCENARIO_FILES = sorted({test.partition("::")[0] for test in SCENARIO_TESTS})

SUITES = {
    "quick": Suite(Selection(_FAST, _by_default(QUICK_PATHS)), fast_jobs=3),
    "acceptance": Suite(
        Selection(_FAST, tuple(f"--ignore={path}" for path in QUICK_PATHS)),
        Selection(f"{_NOT_FAST} and scenario", _by_default(_SCENARIO_FILES), SCENARIO_TESTS),
    ),
    "all": Suite(Selection(_FAST), Selection(f"{_NOT_FAST} and not release"), seeded_faults_s=180),
    "release": Suite(queued=Selection("release")),
}
