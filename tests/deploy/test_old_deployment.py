"""The trial compares the operator's containers and variables with those that yrnode would create."""

import json
import subprocess
from types import SimpleNamespace

import pytest

from tests.deploy.test_image import read_rank_variables
from tests.support.cluster_file import ClusterFile
from tests.support.commands import call_yrnode
from tests.support.images import LIMITS, add_podman, build_image, needs_podman
from tests.support.waiting import scale
from yrnode.config.deploy import normalize_options
from yrnode.deploy.checks import deploy_section
from yrnode.deploy.checks.deploy_section import OldContainer
from yrnode.deploy.containers.container_state import ContainerRequest, ContainerSpec
from yrnode.deploy.containers.image_environment import read_image_environment
from yrnode.deploy.hosts.lost_variables import compare_variables
from yrnode.deploy.on_host.inspection import RankProcess, parse_for_host

DOCKER = {"Runtime": "runc", "IpcMode": "private", "ShmSize": 64 << 20, "LogConfig": {"Type": "json-file"}}
PODMAN = {
    "Runtime": "oci",
    "IpcMode": "shareable",
    "PidMode": "private",
    "UTSMode": "private",
    "ShmSize": 65536000,
    "PidsLimit": 2048,
    "CapDrop": ["CAP_NET_RAW"],
    "LogConfig": {"Type": "journald"},
    "Ulimits": [{"Name": "RLIMIT_NPROC", "Soft": 9, "Hard": 9}],
}
FUSE = {"PathOnHost": "/dev/fuse", "PathInContainer": "/dev/fuse"}
SERVE = ("/usr/bin/python3", "/usr/bin/vllm", "serve", "/m")


@pytest.mark.parametrize(
    ("settings", "config", "expected"),
    [
        (DOCKER, {"Labels": None, "Env": ["OF_IMAGE=1"]}, ""),
        (DOCKER | {"Init": True}, {"Labels": {"com.docker.compose.project": "x"}, "User": "root"}, ""),
        (DOCKER | {"Privileged": True, "ShmSize": 800 << 30}, {}, "--privileged --shm-size=800g"),
        (DOCKER | {"IpcMode": "host", "ShmSize": 800 << 30}, {}, "--ipc=host"),
        (DOCKER | {"NetworkMode": "bridge", "Runtime": "ascend"}, {}, "--net=bridge --runtime=ascend"),
        (DOCKER | {"Devices": [FUSE | {"CgroupPermissions": "rwm"}]}, {}, "--device=/dev/fuse"),
        (PODMAN | {"Devices": [FUSE | {"CgroupPermissions": ""}]}, {"CreateCommand": ["run"]}, "--device=/dev/fuse"),
        (PODMAN, {"CreateCommand": ["run"], "Env": ["container=podman", "HOSTNAME=a", "A=1"]}, "--env=A=1"),
        (PODMAN, {"CreateCommand": ["run", "--ulimit", "nproc=9"]}, "--ulimit=nproc=9"),
    ],
)
def test_only_the_operators_own_options_are_read(settings, config, expected):
    driver = {"Type": "bind", "Source": "/usr/local/dcmi/", "Destination": "/usr/local/dcmi", "RW": True}
    container = {"HostConfig": settings, "Config": config, "Mounts": [driver]}
    assert " ".join(deploy_section.list_own_options(container, {"Config": {"Env": ["OF_IMAGE=1"]}})) == expected


def test_the_section_can_be_pasted_and_has_no_secret():
    kept = ("--privileged", '--env=VLLM_X={"a": 1} #', "--volume=named:/n:rw")
    mounts = ("--volume=/etc/passwd:/etc/passwd:ro", "--volume=/a b:/c:rw")
    secrets = ("--env=VLLM_API_KEY=a hunter2", "--env=OBS_SK=hunter2", "--log-opt=splunk-token=hunter2")
    common = (*kept, *mounts, *secrets, "--pid=host")
    containers = [OldContainer("a", "i:1", (*common, "--cpus=2")), OldContainer("b", "i:2", common)]
    text = "\n".join(deploy_section.format_section(containers))
    file = "cluster: c\nnodes: {a: {address: 10.0.0.1}}\ngroups: {g: {ranks: {a: 1}, model: /m}}\n"
    keys = parse_for_host(file + text).deploy
    assert (keys.image, keys.container_options, keys.mounts) == ("i:1", kept, ("/etc/passwd", "/a b:/c:rw"))
    assert "hunter2" not in text
    for comment in ("--env=OBS_SK=***", "--cpus=2 (only on a)", "left out: --pid=host", "b has the image i:2"):
        assert comment in text


@pytest.mark.parametrize(
    ("written", "lost"),
    [
        (["--shm-size 32768M", "-v /data/:/data"], []),
        (["--shm-size=32g", "-v /data:/data:ro"], [("a", "--volume=/data:/data:rw")]),
        ([], [("a", "--shm-size=32g --volume=/data:/data:rw")]),
    ],
)
def test_the_file_is_compared_with_the_container(written, lost):
    old = OldContainer("a", "i", ("--env=A=1", "--pid=host", "--shm-size=32g", "--volume=/data:/data:rw"))
    assert list(deploy_section.list_lost_options([old], ContainerRequest("i", normalize_options(written)))) == lost


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"LD_PRELOAD": "libjemalloc.so"}, {}, ["LD_PRELOAD=libjemalloc.so"]),
        ({"LD_LIBRARY_PATH": "/a/:/b:"}, {"LD_LIBRARY_PATH": "/c:/a"}, ["/b in LD_LIBRARY_PATH"]),
        ({"OMP_NUM_THREADS": "10"}, {"OMP_NUM_THREADS": "1"}, ["OMP_NUM_THREADS=1 instead of 10"]),
        ({"VLLM_API_KEY": "old"}, {"VLLM_API_KEY": "new"}, ["VLLM_API_KEY=*** instead of ***"]),
        ({"OBS_SK": "abc", "PGPASSWORD": "1234", "OWN": "1"}, {}, ["OBS_SK=***, OWN=1, PGPASSWORD=***"]),
        ({"HF_ENDPOINT": "https://u:p@host"}, {}, ["HF_ENDPOINT='https://***@host'"]),
        ({"ASCEND_VISIBLE_DEVICES": "0-7"}, {"ASCEND_VISIBLE_DEVICES": ""}, []),
        ({"http_proxy": "", "HTTPS_PROXY": "", "VLLM_PLUGINS": ""}, {}, ["VLLM_PLUGINS=''"]),
        ({"https_proxy": "http://gateway"}, {}, ["https_proxy=***"]),
        ({"SSH_TTY": "x", "SHLVL": "2", "UNWANTED": "1", "PATH": "/usr/games"}, {"PATH": "/bin"}, []),
    ],
)
def test_lost_variables(old, new, expected):
    found = compare_variables([RankProcess(SERVE, new, ("UNWANTED",))], [RankProcess(SERVE, old)], of_bashrc=old)
    assert [each.message.partition(": ")[2] for each in found if each.severity != "good"] == expected


@pytest.mark.parametrize(
    ("argv", "severity"),
    [
        (SERVE, "good"),
        ((*SERVE, "--headless"), "good"),
        ((*SERVE, "--port=8001"), "warning"),
        (("python", "-m", "vllm.entrypoints.openai.api_server", "--port", "8001"), "warning"),
        ((*SERVE, "--port", "9000"), "not here"),
        (("sudo", "vllm", "serve", "/m"), "not here"),
    ],
)
def test_a_running_rank_is_compared_with_its_successor(argv, severity):
    ranks = [("--port=8000", "1"), ("--port=8001", "2"), ("--headless", "3"), ("--headless", "1")]
    planned = [RankProcess((*SERVE, flag), {"A": value}) for flag, value in ranks]
    assert [each.severity for each in compare_variables(planned, [RankProcess(argv, {"A": "1"})], {})] == [severity]


@pytest.mark.parametrize(
    ("entry_point", "fails"),
    [(None, False), (["bash"], False), (["/bin/bash", "-l", "-c"], False), (["env"], False), (["true"], True)],
    ids=json.dumps,
)
def test_bashrc_is_read_with_any_entry_point(tmp_path, entry_point, fails):
    (tmp_path / ".bashrc").write_text("echo hello; export LD_LIBRARY_PATH=/own HCCL_BUFFSIZE=200")

    def run(*argv, timeout_s):
        program = ["sh"] if "--entrypoint=sh" in argv else entry_point or []
        command = [*program, *argv[argv.index("ID") + 1 :]]
        env = {"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"}
        return subprocess.run(
            command, env=env, input="", capture_output=True, text=True, check=False, start_new_session=True
        ).stdout

    image = {"Config": {"Entrypoint": entry_point}}
    host = SimpleNamespace(run=run)
    runtime = SimpleNamespace(name="docker", host=host, remove=lambda _: None, inspect=lambda *_: image)
    runtime.get_reference = lambda spec: spec.image_id
    found = read_image_environment(runtime, ContainerSpec("i", "ID"))
    assert (bool(found.warning), "--env=LD_LIBRARY_PATH=/own" in found.options) == (fails, True)
    (finding,) = compare_variables([RankProcess(SERVE, {})], None, found.of_bashrc)
    assert finding.message.endswith(".bashrc: HCCL_BUFFSIZE=200")


@pytest.mark.parametrize("words", [["--container=old"], ["--all", "--trial", "--container=--latest"]])
def test_a_wrong_use_of_the_option_is_refused(words):
    done = call_yrnode("check", *words)
    assert (done.returncode, "--container" in done.stderr) == (2, True)


@pytest.mark.slow
@pytest.mark.timeout(600)
@needs_podman
def test_the_container_and_its_variables_come_along(site):
    host = add_podman(site.add_host())
    build_image(host, "own:1", files={"/root/.bashrc": "export LD_PRELOAD=libutil.so.1"})
    options = f"{' '.join(LIMITS)} --shm-size=20g --device /dev/davinci_manager -v /data:/data -e HF_TOKEN=hunter2"
    host.sh(f"mkdir -p /data; podman run -di --name old --net=host --pids-limit=-1 {options} --entrypoint=bash own:1")
    host.sh("podman exec -d old bash -ic 'HCCL_BUFFSIZE=200 vllm serve demo --port 8100'")
    host.sh(f"timeout {scale(60)} sh -c 'until pgrep -f \"bin/vllm [s]erve\"; do sleep 0.2; done'")
    site.write_file({"groups.on-npu1.port": 8100})
    trial = ("check", "--all", "--trial", "--quick", "--config=cluster.yaml")
    assert "no container other was found" in site.run(*trial, "--container=other", code=1)

    output = site.run(*trial, "--container=old", code=1)
    assert "running ranks: HCCL_BUFFSIZE=200, HF_TOKEN=***, LD_PRELOAD=libutil.so.1;" in output
    assert "blocked by: old container;" in output
    assert "hunter2" not in output
    section = ClusterFile.parse(output[output.index("deploy:\n") : output.index("  # left out")])["deploy"]
    assert (set(section["container_options"]), section["mounts"]) == ({*LIMITS, "--shm-size=20g"}, ["/data:rw"])

    host.sh("podman commit -q old own:patched")
    variables = {"LD_PRELOAD": "libutil.so.1", "HCCL_BUFFSIZE": "200"}
    site.change({"deploy": {**section, "image": "own:patched"}, "env": variables})
    output = site.run(*trial, "--container=old")
    assert "ranks get the variables of the running ranks" in output
    assert "gets the options and mounts" in output
    assert "entry point" not in output

    host.sh("podman stop -t 0 old")
    assert site.complete(site.deploy()) == 4
    assert "LD_PRELOAD=libutil.so.1" in read_rank_variables(host)
