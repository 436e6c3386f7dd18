"""Debian's podman or Docker on a test host, and images that have Python and the fake vLLM, but no yrnode."""

import fcntl
import hashlib
import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.support.etcd import ETCD
from tests.support.npu_tables import format_npu_table
from tests.support.pages import ROOT
from tests.support.ssh_site import PARTS, VENV

needs_podman = pytest.mark.skipif(
    not (shutil.which("podman") and shutil.which("runc")), reason="needs podman and runc"
)
_DOCKER = VENV / "docker"
needs_docker = pytest.mark.skipif(not (_DOCKER / "usr/sbin/dockerd").exists(), reason="needs `make docker`")
IMAGE = "serving:1"
NEW_IMAGE = "serving:2"
BROKEN_IMAGE = "serving:broken"
"""It passes the checks of a host, but its ranks exit."""
TOOLLESS_IMAGE = "serving:toolless"
"""Its ranks serve, but reject requests with tools."""
LIMITS = ("--ulimit=nofile=4096", "--ulimit=nproc=4096", "--ulimit=memlock=65536")
"""Options for each container, because a test host may be unable to raise its limits."""

_PYTHON = os.path.realpath(sys.executable)
_LIBRARY = os.path.dirname(os.__file__)
_FAKE = ROOT / "yrnode/fake_vllm"
_VLLM = f"""#!{_PYTHON}
import os, sys, fake.leader
if os.environ.get("RELEASE") == "broken" and "YRNODE_INSTANCE" in os.environ:
    sys.exit("RuntimeError: this image is broken")
if os.environ.get("RELEASE") == "toolless" and "YRNODE_INSTANCE" in os.environ:
    sys.argv.remove("--enable-auto-tool-choice")
sys.exit(fake.leader.main(sys.argv[1:]))
"""
_ENGINE = '[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\nevents_logger = "none"\n'
_STORAGE = """[storage]
driver = "overlay"
graphroot = "{own}"
runroot = "/run/containers/storage"
[storage.options]
additionalimagestores = [{shared}]
"""
_SETUP = f"""
rm /usr/local/bin/keepalived /usr/local/bin/nft
cp -ans {PARTS}/lib/*-linux-gnu /usr/lib
ln -s {PARTS}/sbin/keepalived {PARTS}/sbin/nft {ETCD} /usr/local/bin
mknod /dev/davinci_manager c 1 3
"""
_BUILD = f"""
mkdir /tmp/image /tmp/context; cd /tmp/image; mkdir -p etc usr/local/bin usr/lib usr/lib64; mkdir -m 1777 tmp
ln -s usr/bin usr/lib usr/lib64 .
programs="{_PYTHON} $(for name in sh bash cat env sed tail uname dirname readlink; do echo /usr/bin/$name; done)"
libraries=$(ldd $programs {_LIBRARY}/lib-dynload/*.so | sed -n 's|.*[[:space:]]\\(/[^ ]*\\) (0x.*|\\1|p' | sort -u)
of_wheels=$(for name in dl gcc_s pthread rt stdc++ util z; do echo /lib/*-linux-gnu/lib$name.so.?; done)
for file in $programs $libraries $of_wheels; do install -D $file .$file; done
tar -c --exclude=site-packages --exclude=test --exclude='*.opt-?.pyc' --exclude='config-3*' {_LIBRARY} | tar -x
packages=.{_LIBRARY}/site-packages
ln -s {_PYTHON} usr/local/bin/python3; echo root:x:0:0::/root:/bin/sh >etc/passwd
{sys.executable} -m pip install -q --no-index --find-links {VENV}/wheels -t $packages \
    aiohttp msgspec psutil prometheus-client
mkdir $packages/fake; cp {_FAKE}/*.py $packages/fake
sed -i s/yrnode.fake_vllm/fake/ $packages/fake/*.py
{_PYTHON} -m compileall -q $packages/fake
cat >usr/local/bin/vllm <<'END'
{_VLLM}END
chmod +x usr/local/bin/vllm
tar -c . | podman import --change 'ENV PATH=/usr/local/bin:/usr/bin' --change 'ENV OMP_NUM_THREADS=1' - base
for image in {IMAGE} {NEW_IMAGE} {BROKEN_IMAGE} {TOOLLESS_IMAGE}; do
    printf 'FROM base\\nENV RELEASE=%s\\n' ${{image#*:}} >/tmp/context/Containerfile
    podman build -q --network=host -t $image /tmp/context
done
cd /; rm -rf /tmp/image /tmp/context /run/containers /run/libpod /dev/shm/libpod_lock
"""
_INSTALL_DOCKER = f"""
rm -rf /usr/local/bin/docker /etc/docker /root/.docker /etc/systemd/system/docker.* /var/lib/containerd
cp -asf {_DOCKER}/usr/bin {_DOCKER}/usr/sbin /usr; cp {_DOCKER}/lib/systemd/system/* /lib/systemd/system
groupadd -f --system docker
mkdir -p /etc/docker /etc/containerd /etc/systemd/system/docker.service.d
echo '{{"bridge": "none", "iptables": false, "ip-forward": false}}' >/etc/docker/daemon.json
echo 'disabled_plugins = ["cri"]' >/etc/containerd/config.toml
# systemd does this only on a real machine.
printf '[Service]\\nExecStartPre=mount --make-rshared /\\n' >/etc/systemd/system/docker.service.d/mounts.conf
systemctl enable --now containerd docker || {{ journalctl -u containerd -u docker >&2; false; }}
images="{IMAGE} {NEW_IMAGE} {BROKEN_IMAGE}"
podman save --multi-image-archive $images | docker load
for image in $images; do docker tag localhost/$image $image; docker rmi localhost/$image; done
rm "$(command -v podman)"
"""


def add_podman(host):
    """Give a host podman with the three images, and etcd, keepalived and nft for its containers. Return the host."""
    host.write("/etc/containers/containers.conf", _ENGINE)
    host.sh(_SETUP)
    shared = _build_shared_store(host)
    host.write(
        "/etc/containers/storage.conf", _STORAGE.format(own="/var/lib/containers/storage", shared=f'"{shared}"')
    )
    return host


def add_docker(host):
    """Like `add_podman`, for a host with systemd. Docker has Debian's units, and gets its images from podman."""
    add_podman(host).sh(_INSTALL_DOCKER)
    return host


def list_containers(host, runtime="podman"):
    """By name: the image, whether it runs, and the restart policy."""
    template = (
        '{{.Name}} {{index .Config.Labels "yrnode.image"}} {{.State.Running}} {{.HostConfig.RestartPolicy.Name}}'
    )
    lines = host.sh(f"{runtime} ps -aq | xargs -r {runtime} inspect --format '{template}'").splitlines()
    return dict(line.removeprefix("/").split(maxsplit=1) for line in lines)


def add_npus(host, count):
    """Pretend NPUs. Their tool fails in a container that lacks them."""
    for number in range(count):
        host.sh(f"mknod /dev/davinci{number} c 1 3")
    host.write_program("/usr/local/bin/npu-smi", f"[ -e /dev/davinci0 ] && echo '{format_npu_table(count)}'")
    host.write("/usr/local/Ascend/driver/version.info", "Version=25.5.1\n")


def build_image(host, name, *instructions, files=None):
    """Build a variant of IMAGE on one host. `files`: the text of further programs, by path."""
    context = host.run("mktemp", "-d")
    lines = [f"FROM {IMAGE}"]
    for path, text in (files or {}).items():
        host.write(f"{context}{path}", text)
        lines.append(f"COPY --chmod=755 {path} {path}")
    host.write(f"{context}/Containerfile", "\n".join([*lines, *instructions]))
    # With a fixed time, the image has the same ID on each host.
    host.run("podman", "build", "-q", "--network=host", "--timestamp=0", "-t", name, context)


def _build_shared_store(host) -> Path:
    """All hosts read the images from one directory, which lasts until their content changes."""
    sources = [*sorted(_FAKE.glob("*.py")), ROOT / "packaging/requirements/local.txt"]
    digest = hashlib.sha256(_BUILD.encode() + b"".join(map(Path.read_bytes, sources))).hexdigest()
    # Only the checkout is the same directory on all hosts.
    store = ROOT / ".venv/images" / digest[:12]
    store.parent.mkdir(parents=True, exist_ok=True)
    with store.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (store / ".done").exists():
            shutil.rmtree(store, ignore_errors=True)
            host.write("/etc/containers/storage.conf", _STORAGE.format(own=store, shared=""))
            host.sh(_BUILD)
            (store / ".done").touch()
    return store
