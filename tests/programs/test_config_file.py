"""The file of vLLM's `--config`: no default flag overrides it, and the cluster file must agree with it."""

import json
from dataclasses import replace

import pytest

from tests.config.stored_text import parse_stored
from tests.programs.conftest import by_name, flags
from yrnode.model.revision import FIRST_READING
from yrnode.programs.base.preflight.finding import PreflightContext, Severity
from yrnode.programs.base.spec_secrets import list_spec_secrets
from yrnode.programs.vllm.preflight.config_files import check_config_files
from yrnode.programs.vllm.spec.rank_spec import get_request_settings


@pytest.fixture
def configure(create_host, tmp_path):
    """Return the host of a group whose file has this text. None: it does not exist."""

    def create(text, args=None, **keys):
        path = tmp_path / "vllm.yaml"
        if text is not None:
            path.write_text(text)
        group = {"ranks": {"n0": 1}, "model": "/m", "args": {"config": str(path), **(args or {})}, **keys}
        file = {"cluster": "c", "nodes": {"n0": {"address": "192.0.2.21"}}, "groups": {"serve": group}}
        return create_host(json.dumps(file))

    return create


def list_findings(host):
    return [f"{f.message}; {f.advice}" for f in check_config_files(PreflightContext(host, ()))]


def test_the_name_and_the_key_of_the_file_are_used_in_test_requests(configure):
    host = configure("tensor-parallel-size: 4\nserved_model_name: [heron, b]\napi-key: k\n", tensor_parallel=4)
    spec = by_name(host)["rank/serve/0"]
    canary = next(check.params for check in spec.checks if check.name == "canary")
    assert (
        (canary["model"], canary["key"]) == get_request_settings(host, host.cluster.groups["serve"]) == ("heron", "k")
    )
    assert (spec.env["ASCEND_RT_VISIBLE_DEVICES"], list_findings(host)) == ("0,1,2,3", [])


@pytest.mark.parametrize(
    ("text", "args", "name"),
    [("seed: 1", {}, "/m"), (None, {}, ""), ("served-model-name: a", {"served-model-name": "b"}, "b")],
)
def test_a_request_has_no_name_if_the_file_is_on_another_node(configure, text, args, name):
    host = configure(text, args)
    assert get_request_settings(host, host.cluster.groups["serve"])[0] == name


@pytest.mark.parametrize(
    ("text", "passed"),
    [
        ("seed: 1", {"shutdown-timeout", "api-server-count"}),
        ("shutdown_timeout: 60", {"api-server-count"}),
        ("api-server-count: 2", {"shutdown-timeout"}),
        (None, set()),
    ],
)
def test_no_default_overrides_the_file(configure, text, passed):
    spec = by_name(configure(text, ranks={"n0": 2}, mode="headless"))["rank/serve/0"]
    assert (
        flags(spec.argv).keys() & {"shutdown-timeout", "api-server-count", "tensor-parallel-size", "host"} == passed
    )


def test_a_written_key_overrides_the_file(configure):
    host = configure("tensor-parallel-size: 2", tensor_parallel=1)
    assert (flags(by_name(host)["rank/serve/0"].argv)["tensor-parallel-size"], list_findings(host)) == ("1", [])


def test_the_key_in_the_file_is_a_secret(configure):
    assert set(list_spec_secrets(by_name(configure("api-key: a-long-key-1234")).values())) == {"a-long-key-1234"}


def test_a_revision_of_the_first_version_keeps_its_command(configure, tmp_path):
    host = configure("tensor-parallel-size: 4\nshutdown-timeout: 60")
    host = replace(host, cluster=parse_stored((tmp_path / "cluster.yaml").read_text(), FIRST_READING).cluster)
    found = flags(by_name(host)["rank/serve/0"].argv)
    assert (found["tensor-parallel-size"], found["shutdown-timeout"], found["host"]) == ("1", "10", "0.0.0.0")
    assert list_findings(host) == []


@pytest.mark.parametrize(
    ("text", "keys", "expected"),
    [
        ("tensor-parallel-size: 4", {}, "correct groups.serve.tensor_parallel"),
        ("port: 8000", {}, "correct groups.serve.port"),
        ("port: 8000", {"port": 7301}, ""),
        ("port: 8000", {"per_rank": {"0": {"port": 7301}}}, ""),
        ("data_parallel_size: 2", {}, "correct groups.serve.ranks"),
        ("data-parallel-size: 1\nheadless: false\nhost: 0.0.0.0\ndata-parallel-rpc-port: 1", {}, ""),
        ("nnodes: 2", {}, "correct groups.serve.nodes_per_rank"),
        ("pipeline-parallel-size: 2", {}, "set it in groups.serve.args too"),
        ("pipeline-parallel-size: 2", {"args": {"pipeline-parallel-size": 2}}, ""),
        ("root-path: /x", {}, "set it in groups.serve.args too"),
        ("kv-transfer-config: {kv_role: kv_consumer}", {}, "set role: consumer"),
        ("kv_transfer_config.kv_role: kv_consumer", {}, "set role: consumer"),
        ("kv-transfer-config: {kv_role: kv_consumer}", {"role": "consumer"}, ""),
        ("kv-transfer-config: {a: 1}", {"kv_connector": {"ascend_store": {}}}, "remove it from that file"),
        ("- a", {}, "its values are not checked"),
        (None, {}, "No such file or directory"),
        ("seed: 1", {"args": {"config": "vllm.yaml"}}, "use the absolute path"),
    ],
)
def test_the_cluster_file_must_have_what_places_ranks(configure, text, keys, expected):
    assert [expected in finding for finding in list_findings(configure(text, **keys))] == [True] * bool(expected)


@pytest.mark.parametrize(
    ("text", "args", "passed"),
    [
        ("port: 6379", {}, {"port": "6600"}),
        ("tensor-parallel-size: 4\nhost: 127.0.0.1", {}, {"tensor-parallel-size": "1", "host": "0.0.0.0"}),
        ("pipeline-parallel-size: 2\nkv-transfer-config: {kv_role: kv_consumer}", {}, {}),
        ("seed: 1", {"config": "vllm.yaml"}, {}),
    ],
)
def test_a_file_that_the_first_version_ran_gets_only_warnings_and_the_same_flags(configure, text, args, passed):
    host = configure(text, args)
    assert {finding.severity for finding in check_config_files(PreflightContext(host, ()))} == {Severity.WARNING}
    assert flags(by_name(host)["rank/serve/0"].argv).items() >= passed.items()


def test_no_rank_starts_without_its_file(configure):
    assert [finding.blocks_start for finding in check_config_files(PreflightContext(configure(None), ()))] == [True]
