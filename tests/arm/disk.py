"""Build the disk and the kernel of an aarch64 machine from Debian's packages. No aarch64 program runs for that."""

import hashlib
import os
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

from tests.support.pages import ROOT

WORK = ROOT / "build/arm"
SITE_PACKAGES = "lib/python3.11/site-packages"
DATASYSTEM_HOME = "opt/datasystem"
_DATASYSTEM = "openyuanrong-datasystem"
_SUITE = "bookworm"
_PACKAGES = (
    *("?essential", "usr-is-merged", "systemd", "systemd-sysv", "dbus", "passwd", "busybox-static", "mawk"),
    *("python3", "procps", "iproute2", "curl", "libstdc++6", "etcd-server"),
)
_MODULES = "virtio virtio_ring virtio_mmio virtio_blk virtio_console crc16 crc32c_generic mbcache jbd2 ext4"
"""In the order of their dependencies. One that is built into the kernel has no file."""
_INIT = f"""#!/busybox sh
/busybox mkdir -p /dev /new
/busybox mount -t devtmpfs dev /dev
for name in {_MODULES}; do [ ! -f /$name.ko ] || /busybox insmod /$name.ko; done
/busybox mount -t ext4 /dev/vda /new
exec /busybox switch_root /new /lib/systemd/systemd
"""
_AGENT = """#!/bin/bash
exec 3<>"$(echo /dev/vport*p1)"
echo "0 " >&3
while read -r line <&3; do
    bash -c "$(base64 -d <<<"$line")" >/run/agent.out 2>&1 </dev/null 3>&-
    echo "$? $(base64 -w0 /run/agent.out)" >&3
done
"""
_AGENT_UNIT = "[Service]\nUser=root\nEnvironment=LANG=C.UTF-8\nExecStart=/usr/local/bin/agent\n"


def build_system():
    """Return a directory with `disk`, `vmlinuz` and `initrd`. It is reused until this file or the pin changes."""
    requirement = f"{_DATASYSTEM}=={version(_DATASYSTEM)}"
    digest = hashlib.sha256(Path(__file__).read_bytes() + requirement.encode()).hexdigest()
    system = WORK / "system"
    if not (system / digest).exists():
        shutil.rmtree(system, ignore_errors=True)
        root = system / "root"
        _unpack_packages(root)
        _configure_system(root)
        _install_datasystem(root, requirement)
        # Bytecode is the same on all architectures, and the emulation would take minutes for it.
        for directory in ("usr/lib/python3.11", DATASYSTEM_HOME):
            _run(sys.executable, "-m", "compileall", "-q", "-s", root, "-p", "/", root / directory)
        _build_kernel(system, root / "usr/bin/busybox")
        _run("mke2fs", "-q", "-F", "-t", "ext4", "-d", root, system / "disk", "40G")
        shutil.rmtree(root)
        (system / digest).touch()
    return system


def copy_disk(source, target):
    _run("cp", "--sparse=always", source, target)


def add_file(disk, file, name):
    """Copy a file into the root directory of a disk that is not in use."""
    _run("debugfs", "-w", "-R", f'write "{file}" {name}', disk)


def _run(*argv, **options):
    return subprocess.run(argv, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def _write(path, text, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def _download_packages(*names):
    """Return their files and those of their dependencies. apt uses this machine's mirror, but a state of its own."""
    directory = WORK / "apt"
    mirror = _run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()[0]
    shutil.rmtree(directory / "archives", ignore_errors=True)
    for name in ("lists/partial", "archives/partial"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    _write(directory / "status", "")
    _write(directory / "sources.list", f"deb {mirror} {_SUITE} main\n")
    settings = {
        "APT::Architecture": "arm64",
        "APT::Architectures": "arm64",
        "APT::Sandbox::User": "root",
        "Dir::State": directory,
        "Dir::State::status": directory / "status",
        "Dir::Cache": directory,
        "Dir::Etc::sourcelist": directory / "sources.list",
        "Dir::Etc::sourceparts": "-",
    }
    apt = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
    _run(*apt, "update")
    _run(*apt, "install", "--download-only", "--no-install-recommends", *names)
    return sorted(directory.glob("archives/*.deb"))


def _unpack_packages(root):
    for name in ("bin", "sbin", "lib"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    status = []
    for package in _download_packages(*_PACKAGES):
        _run("sh", "-c", 'dpkg-deb --fsys-tarfile "$0" | tar -x --keep-directory-symlink -C "$1"', package, root)
        status.append(_run("dpkg-deb", "--field", package) + "Status: install ok installed\n")
        _write(root / f"var/lib/dpkg/info/{package.name.partition('_')[0]}.list", "")
    _write(root / "var/lib/dpkg/status", "\n".join(status))


def _configure_system(root):
    """Do what a boot needs of the packages' scripts, and add the agent that runs the commands of a test."""
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    (root / "usr/bin/awk").symlink_to("mawk")
    (root / "var/log/journal").mkdir()
    _write(root / "etc/hostname", "n0\n")
    _write(root / "etc/hosts", "127.0.0.1 localhost n0\n")
    _write(root / "etc/machine-id", os.urandom(16).hex() + "\n")
    _write(root / "usr/local/bin/agent", _AGENT, 0o755)
    _write(root / "etc/systemd/system/agent.service", _AGENT_UNIT)


def _install_datasystem(root, requirement):
    """Create a virtual environment, and link its programs into PATH."""
    home = root / DATASYSTEM_HOME
    platforms = (f"--platform=manylinux{glibc}_aarch64" for glibc in ("2014", "_2_28", "_2_34"))
    pip = [sys.executable, "-m", "pip", "install", "-qq", "--no-compile", "--no-warn-conflicts"]
    _run(*pip, "--only-binary=:all:", "--python-version=3.11", *platforms, "-t", home / SITE_PACKAGES, requirement)
    (home / SITE_PACKAGES / "bin").rename(home / "bin")
    for script in (home / "bin").iterdir():
        script.write_text(f"#!/{DATASYSTEM_HOME}/bin/python\n" + script.read_text().partition("\n")[2])
        (root / "usr/local/bin" / script.name).symlink_to(f"/{DATASYSTEM_HOME}/bin/{script.name}")
    (home / "bin/python").symlink_to("/usr/bin/python3.11")
    _write(home / "pyvenv.cfg", "home = /usr/bin\n")


def _build_kernel(system, busybox):
    files = system / "kernel"
    for package in _download_packages("linux-image-cloud-arm64"):
        if package.name.startswith("linux-"):
            _run("dpkg-deb", "-x", package, files)
    shutil.copy(next(files.glob("boot/vmlinuz-*")), system / "vmlinuz")
    modules = [file for file in files.rglob("*.ko") if file.stem in _MODULES.split()]
    _write(files / "initrd/init", _INIT, 0o755)
    for file in (busybox, *modules):
        shutil.copy(file, files / "initrd")
    _run("sh", "-c", 'find . | cpio --quiet -o -H newc >"$0"', system / "initrd", cwd=files / "initrd")
    shutil.rmtree(files)
