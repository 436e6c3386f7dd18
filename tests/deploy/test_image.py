"""`--image` with a real podman, and an image that has Python and the fake vLLM, but no yrnode."""

import os
import shutil
import sys

import pytest

from tests.support.etcd import ETCD
from tests.support.pages import ROOT
from tests.support.ssh_site import ADDRESS, MODEL, PARTS, ROUTER, VENV, copy_as_version

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(not (shutil.which("podman") and shutil.which("runc")), reason="needs podman and runc"),
]
PYTHON = os.path.realpath(sys.executable)
LIBRARY = os.path.dirname(os.__file__)
BUILD = f"""
mkdir -p /var/lib/containers; mount -t tmpfs tmpfs /var/lib/containers
rm /usr/local/bin/keepalived /usr/local/bin/nft
cp -an {PARTS}/lib/*-linux-gnu /usr/lib; ldconfig
cp {PARTS}/sbin/keepalived {PARTS}/sbin/nft {ETCD} /usr/local/bin
mknod /dev/davinci_manager c 1 3
mkdir -p /tmp/image; cd /tmp/image; mkdir -p etc tmp usr/local/bin usr/lib usr/lib64
ln -s usr/bin usr/lib usr/lib64 .
programs="{PYTHON} $(for name in sh env sed tail uname dirname readlink; do echo /usr/bin/$name; done)"
libraries=$(ldd $programs {LIBRARY}/lib-dynload/*.so | sed -n 's|.*[[:space:]]\\(/[^ ]*\\) (0x.*|\\1|p')
of_wheels=$(for name in dl gcc_s pthread rt stdc++ util; do echo /lib/*-linux-gnu/lib$name.so.?; done)
for file in $programs $libraries $of_wheels; do install -D $file .$file; done
tar -c --exclude=site-packages --exclude=test --exclude='*.opt-?.pyc' --exclude='config-3*' {LIBRARY} | tar -x
packages=.{LIBRARY}/site-packages
ln -s {PYTHON} usr/local/bin/python3; echo root:x:0:0::/root:/bin/sh >etc/passwd
{sys.executable} -m pip install -q --no-index --find-links {VENV}/wheels -t $packages \
    aiohttp psutil prometheus-client
mkdir $packages/fake; cp {ROOT}/yrnode/extras/fake_vllm/*.py $packages/fake
sed -i s/yrnode.extras.fake_vllm/fake/ $packages/fake/*.py
printf '#!{PYTHON}\\nimport sys, fake.leader\\nsys.exit(fake.leader.main(sys.argv[1:]))' >usr/local/bin/vllm
chmod +x usr/local/bin/vllm
tar -c . | podman import --change 'ENV PATH=/usr/local/bin:/usr/bin' --change 'ENV OMP_NUM_THREADS=1' - serving
"""
LIMITS = ("--ulimit=nofile=4096", "--ulimit=nproc=4096", "--ulimit=memlock=65536")


def test_an_unchanged_image(site, tmp_path):
    flags = "--runtime runc --storage-driver vfs --cgroup-manager cgroupfs --events-backend none"
    for _ in range(2):
        host = site.add_host()
        host.write_program("/usr/local/bin/podman", f'exec /usr/bin/podman {flags} "$@"')
        host.sh(BUILD)
    options = "--image=serving", ROUTER, *(f"--container-option={option}" for option in LIMITS)
    output = site.run("init", "--hosts=npu1,npu2", "--model", MODEL, "--address", ADDRESS, *options)
    assert "this cannot be mounted, so it needs an image of your own" in output
    assert "OMP_NUM_THREADS: 1" in site.file.read_text()
    assert site.complete(site.deploy(*options)) == 4
    assert host.sh("podman exec yrnode sh -c 'echo /dev/davinci*'") == "/dev/davinci_manager"
    with site.unchanged():
        site.deploy()

    host.run("podman", "stop", "yrnode")
    assert site.complete(site.deploy(*options)) == 4

    before = host.pids()
    site.deploy(program=copy_as_version(site.program, "9.0.0", tmp_path))
    assert (host.status()["version"], host.pids()) == ("9.0.0", before)
