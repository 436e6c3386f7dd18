"""`yrnode init` with the blocks of a KV pool's master and providers. The hosts are simulated."""

import io
import json
import shlex
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.deploy.init.test_init_roles import call_init  # noqa: F401  a fixture
from yrnode.config.kv_pools import parse_pool_file
from yrnode.deploy.hosts.node_paths import list_node_paths
from yrnode.deploy.init import draft
from yrnode.deploy.on_host.inspection import parse_for_host

MASTER = "mooncake_master --port 51234"
META = "export MMC_META_CONFIG_PATH=/srv/meta.conf\npython3 -c 'import pool; pool.MetaService.main()'"
PROVIDER = "export MMC_LOCAL_CONFIG_PATH=/srv/lender.conf\npython3 /srv/standalone.py"
HEALTH = "http://<address>:9003/health"


def serve(backend, variable=""):
    store = {"kv_connector": "AscendStoreConnector", "kv_role": "kv_both"}
    config = json.dumps(store | {"kv_connector_extra_config": {"backend": backend}})
    return f"{variable} vllm serve /m -tp 8 --kv-transfer-config '{config}'".strip()


MOONCAKE = serve("mooncake", "MOONCAKE_CONFIG_PATH=/srv/pool.json")
MEMCACHE = serve("memcache", "MMC_LOCAL_CONFIG_PATH=/srv/rank.conf")


def quote(*blocks):
    return " -- ".join(map(shlex.quote, blocks))


@pytest.fixture
def init(call_init, tmp_path, monkeypatch):  # noqa: F811
    """Returns the cluster and the notes. `files`: the texts on the hosts, by path."""
    survey = draft._survey_machine

    def write_cluster(words, files=None):
        def survey_with_files(machine, choices):
            found = {
                path: parse_pool_file(files[path]) for path in draft.list_files(choices) if path in (files or {})
            }
            return replace(survey(machine, choices), pool_files=found)

        monkeypatch.setattr(draft, "_survey_machine", survey_with_files)
        done = call_init(f"--hosts a,b -- {words}")
        assert done.returncode == 0, done.stderr
        return parse_for_host((tmp_path / "c.yaml").read_text()), done.stdout + done.stderr

    return write_cluster


@pytest.mark.parametrize(
    "words",
    [
        f"{MOONCAKE} -- {MASTER}",
        f"{MASTER} -- {MOONCAKE}",
        quote(MOONCAKE, f"pkill mooncake_master\nnohup {MASTER} > log 2>&1 &\ncurl localhost:9003"),
        f"{shlex.quote(MASTER)} {shlex.quote(MOONCAKE)}",
        "-",
    ],
)
def test_the_master_becomes_a_service(init, monkeypatch, words):
    text = f"--\n{MOONCAKE}\n--\nmooncake_master \\\n  --port 51234\n--\n\n--"
    stdin = io.TextIOWrapper(io.BytesIO(text.encode()))
    monkeypatch.setattr("yrnode.cli.init.sys", SimpleNamespace(stdin=stdin))
    cluster, notes = init(words)
    master = cluster.services["mooncake-master"]
    assert (shlex.join(master.argv), master.nodes, master.check) == (MASTER, ("a",), HEALTH)
    assert master.needed_by == ("replica1", "replica2")
    assert "service mooncake-master runs on a; the pool's files must name 10.9.0.1:51234" in notes
    assert "/srv/pool.json" in list_node_paths(cluster, "b").optional


@pytest.mark.parametrize(
    ("flags", "files"),
    [("", {"/srv/pool.json": '{"master_server_address": "10.9.0.2:51234"}'}), ("--rpc_address=10.9.0.2", {})],
)
def test_the_master_runs_on_the_host_that_is_named(init, flags, files):
    cluster, _ = init(f"{MOONCAKE} -- {MASTER} {flags}", files)
    assert cluster.services["mooncake-master"].nodes == ("b",)


@pytest.mark.parametrize("gap", ["\n  ", " \\ \n", " \\\t\n  ", " \\\n\n", " \\\n# why\n", " \\ # why\n"])
def test_the_master_keeps_the_flags_of_its_further_lines(init, gap):
    cluster, _ = init(quote(MOONCAKE, MASTER.replace(" --", f"{gap}--")))
    assert shlex.join(cluster.services["mooncake-master"].argv) == MASTER


def test_a_space_after_a_backslash_cuts_no_value_off(init):
    cluster, _ = init(quote(MOONCAKE, "export A=1\nB=2 \\ \nmooncake_master --port \\ \n51234"))
    master = cluster.services["mooncake-master"]
    assert (shlex.join(master.argv), master.env) == (MASTER, {"A": "1", "B": "2"})


def test_the_master_keeps_its_wrapper(init):
    cluster, _ = init(quote(MOONCAKE, f"numactl -N 0 {MASTER}"))
    master = cluster.services["mooncake-master"]
    assert (shlex.join(master.argv), master.check) == (f"numactl -N 0 {MASTER}", HEALTH)


@pytest.mark.parametrize(
    ("blocks", "note"),
    [
        ([MOONCAKE, f"{MASTER} --rpc_address 10.1.1.1"], "warning: --rpc_address 10.1.1.1 of mooncake_master is not"),
        ([MOONCAKE, f"{MASTER} --root_fs_dir=./spill"], "for the KV pool: --root_fs_dir is relative"),
        ([f"PLUGIN_DIR=plugins {MOONCAKE}", MASTER], "PLUGIN_DIR is relative"),
        ([f"MOONCAKE_MASTER=10.9.0.2:51234 {MOONCAKE}", MASTER], "service mooncake-master runs on b"),
        ([f"{MASTER} &\n{MOONCAKE}"], "51234: a program of the KV pool needs a block of its own"),
    ],
)
def test_what_may_not_work_on_the_hosts_gets_a_note(init, blocks, note):
    assert note in init(quote(*blocks))[1]


def test_the_default_http_port_gives_way(init):
    cluster, notes = init(f"{MOONCAKE} --port 9003 -- {MASTER}")
    master = cluster.services["mooncake-master"]
    assert (master.argv[-1], master.port, cluster.router.port) == ("--metrics_port=9004", 9004, 9003)
    assert "gets --metrics_port=9004" in notes


@pytest.mark.parametrize(
    ("text", "check"),
    [
        ("ock.mmc.meta_service.metrics_url = http://10.9.0.1:8123", "http://<address>:8123/health"),
        ("ock.mmc.meta_service.metrics_url = http://127.0.0.1:8123", "http://127.0.0.1:8123/health"),
        pytest.param("ock.mmc.meta_service_url = tcp://10.9.0.1:5123", "tcp://<address>:5123", id="the relay's port"),
        (None, None),
    ],
)
def test_the_check_of_the_meta_service_follows_its_file(init, text, check):
    cluster, notes = init(quote(MEMCACHE, META), {"/srv/meta.conf": text} if text else {})
    service = cluster.services["meta-service"]
    assert (service.argv[0], service.env) == ("python3", {"MMC_META_CONFIG_PATH": "/srv/meta.conf"})
    assert (service.check, "has no check yet" in notes) == (check, check is None)
    assert "on A3, memcache needs a standalone provider" in notes


def test_the_values_of_the_host_reach_the_master(init):
    block = 'export LD_LIBRARY_PATH="$(python -c "print(1)")/lib"\n' + META.replace("python3", '"$POOL_PYTHON"')
    cluster, notes = init(quote(MEMCACHE, block))
    service = cluster.services["meta-service"]
    *_, commands, _key_script = cluster.env_from
    ((name, command),) = commands.items()
    assert (service.argv[0], service.env["LD_LIBRARY_PATH"]) == ("python", f"${{{name}}}/lib")
    assert command == 'python -c "print(1)"'
    assert "the Python of vLLM is used" in notes
    assert "replace it with the value" not in notes


def test_a_file_in_the_working_directory_gets_a_note(init, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster, notes = init(quote(MEMCACHE, META.replace("/srv", "$PWD")))
    assert cluster.services["meta-service"].env == {"MMC_META_CONFIG_PATH": f"{tmp_path}/meta.conf"}
    assert "check that the nodes have this path" in notes


def test_the_ranks_may_use_the_working_directory_too(init, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster, notes = init(quote(MEMCACHE.replace("/srv", "$PWD"), META))
    assert cluster.groups["replica1"].env == {"MMC_LOCAL_CONFIG_PATH": f"{tmp_path}/rank.conf"}
    assert f"$PWD in MMC_LOCAL_CONFIG_PATH: read as {tmp_path}" in notes


def test_a_group_waits_for_the_providers_on_its_own_hosts(init):
    cluster, notes = init(quote(MEMCACHE, META, PROVIDER))
    providers = [(s.nodes, s.needed_by, s.env) for name, s in cluster.services.items() if "provider" in name]
    env = {"MMC_LOCAL_CONFIG_PATH": "/srv/lender.conf"}
    assert providers == [(("a",), ("replica1",), env), (("b",), ("replica2",), env)]
    assert "on A3" not in notes


def test_each_mooncake_client_has_its_own_address(init):
    client = "mooncake_client --host=10.9.0.1 --master_server_address=10.9.0.1:51234"
    cluster, _ = init(f"{MOONCAKE} -- {MASTER} -- {client}")
    argv = cluster.services["mooncake-provider2"].argv
    assert argv[1:] == ("--host=<address>", "--master_server_address=10.9.0.1:51234")


@pytest.mark.parametrize(
    ("blocks", "variable", "path"),
    [
        ([serve("mooncake"), MASTER], "MOONCAKE_CONFIG_PATH", "/etc/yrnode/mooncake.json"),
        ([serve("mooncake"), f"MOONCAKE_CONFIG_PATH=/p.json {MASTER}"], "MOONCAKE_CONFIG_PATH", "/p.json"),
        ([serve("memcache"), META, PROVIDER], "MMC_LOCAL_CONFIG_PATH", "/srv/mmc-local.conf"),
    ],
)
def test_ranks_get_the_variable_that_their_block_lacks(init, blocks, variable, path):
    cluster, notes = init(quote(*blocks))
    assert cluster.env[variable] == path
    assert f"does not set {variable}, so it is {path}" in notes


def test_a_missing_master_is_reported(init):
    cluster, notes = init(MOONCAKE)
    assert not cluster.services
    assert "warning: nothing in the file starts mooncake_master" in notes


BAD_INPUT = {
    "several masters of mooncake": f"-- {MOONCAKE} -- {MASTER} -- {MASTER}",
    "no AscendStoreConnector has that backend": f"-- {MEMCACHE} -- {MASTER}",
    "a flag has": f"-- {quote(MOONCAKE, MASTER.replace('--', chr(0x2013)))}",
    "timeout 5: the cluster file has no key": f"-- {quote(MOONCAKE, f'timeout 5 {MASTER}')}",
    "-N ${N}: the cluster file has no key": f"-- {quote(MOONCAKE, f'numactl -N $N {MASTER}')}",
    "needs a block of its own": f"-- {quote(f'{MOONCAKE} & {MASTER}')}",
    "leave out a proxy": f"-- {quote(MOONCAKE, MASTER, 'python proxy.py --port 7000')}",
    "remove the block": f"-- vllm serve /m -- {MASTER}",
    "${PORT} is not known": f"-- {quote(MOONCAKE, 'mooncake_master --port $PORT')}",
    "use its absolute path": f"-- {quote(MEMCACHE, PROVIDER.replace('/srv/standalone', 'standalone'))}",
    "the example has no KV pool": f"--model /m --example glm5-w4a8-a2-dual -- {MASTER}",
}


@pytest.mark.parametrize("message", BAD_INPUT)
def test_bad_input(call_init, tmp_path, message):  # noqa: F811
    done = call_init(f"--hosts a,b {BAD_INPUT[message]}")
    assert (done.returncode, done.stderr.count("\n"), list(tmp_path.iterdir())) == (2, 1, [])
    assert message in done.stderr
