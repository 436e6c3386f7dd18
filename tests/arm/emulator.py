"""An emulated aarch64 machine with its own kernel and systemd, and without a network device."""

import base64
import select
import subprocess
import time

from tests.support.waiting import scale

REPLY_TIMEOUT_S = 1200
REBOOT_S = 300
_KERNEL_OPTIONS = (
    "console=ttyAMA0 rw panic=-1 loglevel=4 mitigations=off cryptomgr.notests"
    " systemd.mask=getty.target systemd.wants=agent.service"
)


class EmulatedMachine:
    """Its clock counts one instruction each nanosecond, so a busy host causes no timeout in it."""

    def __init__(self, system, disk):
        self._system = system
        self._disk = disk
        self._console = disk.with_name("console.log")
        self._qemu = None

    def boot(self, clock, cgroup_version=2):
        """`clock`: the time of its hardware clock."""
        # Neoverse N1 is ARMv8.2, as Kunpeng 920 is.
        argv = ["qemu-system-aarch64", "-M", "virt", "-cpu", "neoverse-n1", "-m", "4G", "-icount", "shift=0"]
        argv += ["-nodefaults", "-nic", "none", "-display", "none", "-no-reboot"]
        argv += ["-rtc", time.strftime("base=%Y-%m-%dT%H:%M:%S,clock=vm", time.gmtime(clock))]
        argv += ["-kernel", self._system / "vmlinuz", "-initrd", self._system / "initrd"]
        argv += ["-append", f"{_KERNEL_OPTIONS} systemd.unified_cgroup_hierarchy={cgroup_version - 1}"]
        argv += ["-drive", f"file={self._disk},format=raw,if=none,id=disk,cache=unsafe"]
        argv += ["-device", "virtio-blk-device,drive=disk"]
        argv += ["-chardev", f"file,id=console,path={self._console},append=on", "-serial", "chardev:console"]
        argv += ["-chardev", "stdio,id=agent,signal=off", "-device", "virtio-serial-device"]
        argv += ["-device", "virtserialport,chardev=agent"]
        self._qemu = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._read_reply()

    def run(self, script):
        """Return the output of a bash script, which must succeed."""
        self._qemu.stdin.write(base64.b64encode(script.encode()) + b"\n")
        self._qemu.stdin.flush()
        code, output = self._read_reply()
        assert code == 0, f"{script}\n{output}"
        return output.strip()

    def _read_reply(self):
        readable, _, _ = select.select([self._qemu.stdout], [], [], scale(REPLY_TIMEOUT_S))
        line = self._qemu.stdout.readline() if readable else b""
        assert line, f"the machine does not answer; see {self._console}"
        code, _, output = line.partition(b" ")
        return int(code), base64.b64decode(output).decode(errors="replace")

    def read_clock(self):
        return int(self.run("date +%s"))

    def reboot(self):
        clock = self.read_clock()
        self.run("(sleep 0.2; systemctl reboot) &")
        self._qemu.wait(scale(REPLY_TIMEOUT_S))
        self.cut_power()
        self.boot(clock + REBOOT_S)

    def cut_power(self):
        """What the kernel has not sent to its disk is lost. The disk itself has no cache that could be lost."""
        if self._qemu:
            with self._qemu:
                self._qemu.kill()
