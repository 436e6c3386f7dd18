"""`warn_only` makes a warning of a blocker, wherever that would stop something."""

import ast
import importlib
import re
from pathlib import Path

import pytest

from tests.programs.preflight.contexts import CLUSTER, create_context, list_start_faults, write_files
from yrnode.model.blockers import PROTECTIVE, REDUCIBLE, list_reducible_names
from yrnode.model.errors import UsageError
from yrnode.programs.base.preflight.finding import Finding, apply_warn_only
from yrnode.programs.host_checks import evaluate_start, find_revision_problem

ROOT = Path(__file__).parents[3]
PLAIN = CLUSTER.replace("{shared_memory: 64MB}", "false").replace("ascend_store: {}", "")


def read_setting(line: str) -> str:
    return re.findall(r"set (warn_only: \[.*\]) in the cluster file", line)[0]


@pytest.mark.parametrize("name", [name for name in list_reducible_names(["serve"], []) if name != "ports"])
def test_the_setting_in_the_message_reduces_that_blocker(tmp_path: Path, name: str) -> None:
    found = [Finding.start_blocker(each, "wrong") for each in (name, "ports", "model of other")]
    first = apply_warn_only(found, create_context(tmp_path, f"{PLAIN}warn_only: [ports]").host.cluster)[0]
    assert first.blocks_start
    after = apply_warn_only(found, create_context(tmp_path, PLAIN + read_setting(first.line)).host.cluster)
    assert [(f.severity, f.blocks_start) for f in after] == [
        ("warning", False),
        ("warning", False),
        ("blocker", True),
    ]


@pytest.mark.parametrize("name", PROTECTIVE)
def test_a_check_of_data_or_security_always_blocks(tmp_path: Path, name: str) -> None:
    found = [Finding.blocker(name, "wrong")]
    assert apply_warn_only(found, create_context(tmp_path, PLAIN).host.cluster) == found
    with pytest.raises(UsageError, match="protects data or security"):
        create_context(tmp_path, f"{PLAIN}warn_only: [{name}]")


@pytest.mark.parametrize(("name", "meant"), [("page_size", "page size"), ("vLLM for server", "vLLM for serve")])
def test_a_misspelled_name_is_an_error(tmp_path: Path, name: str, meant: str) -> None:
    with pytest.raises(UsageError, match=f"did you mean {meant}"):
        create_context(tmp_path, f"{PLAIN}warn_only: [{name}]")


def test_every_blocker_with_a_fixed_name_is_listed() -> None:
    names = set()
    for file in (file for file in ROOT.glob("yrnode/programs/**/*.py") if "Finding" in file.read_text()):
        constants = vars(importlib.import_module(".".join(file.relative_to(ROOT).with_suffix("").parts)))
        for call in ast.walk(ast.parse(file.read_text())):
            if isinstance(call, ast.Call) and re.search(r"Finding\.\w*blocker", ast.unparse(call.func)):
                name = call.args[0]
                names.add(name.value if isinstance(name, ast.Constant) else constants.get(ast.unparse(name)))
    assert {"models", "etcd version"} < names - {None} <= {*REDUCIBLE, *PROTECTIVE}


def test_it_allows_a_start_and_a_rollout_and_still_explains_a_failure(tmp_path: Path) -> None:
    # The temporary directory is too long for sockets.
    text = PLAIN.replace("model: m", "model: /no/model") + "warn_only: [directories, ports]"
    strict = create_context(tmp_path, text)
    (reason,), _ = evaluate_start(strict.host, strict.specs)
    assert find_revision_problem(strict, None, ()) == reason
    text = text.partition("warn_only")[0] + read_setting(reason)
    reduced = create_context(tmp_path, text)
    reasons, warnings = evaluate_start(reduced.host, reduced.specs)
    assert (reasons, find_revision_problem(reduced, strict, ())) == ([], "")
    assert any("/no/model" in line and "warn_only has models" in line for line in warnings)
    assert any("/no/model" in line for line in list_start_faults(reduced))


def test_reduced_directories_do_not_hide_foreign_data_of_etcd(tmp_path: Path) -> None:
    write_files(tmp_path, {"log": "", "state/etcd/member/wal": ""})
    context = create_context(tmp_path, f"{PLAIN}warn_only: [directories]")
    (reason,), _ = evaluate_start(context.host, context.specs)
    assert "was not made by yrnode" in reason


def test_a_start_for_deploy_is_refused_only_to_protect_data(tmp_path: Path) -> None:
    context = create_context(tmp_path, PLAIN.replace("model: m", "model: /no/model"))
    assert evaluate_start(context.host, context.specs)[0] != []
    reasons, warnings = evaluate_start(context.host, context.specs, only_protective=True)
    assert reasons == []
    assert any("/no/model" in line for line in warnings)
    write_files(tmp_path, {"state/etcd/member/wal": ""})
    (reason,), _ = evaluate_start(context.host, context.specs, only_protective=True)
    assert "was not made by yrnode" in reason
