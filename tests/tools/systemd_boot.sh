#!/bin/bash
# Boot this machine's own systemd as PID 1 of a throw-away machine (namespaces over an overlay of /), so that a
# test can `systemctl start` a unit for real. Needs root, systemd and util-linux; exit code 77 where it cannot be done.
#   systemd_boot.sh start DIR        boot; returns once the boot's jobs are done
#   systemd_boot.sh exec DIR CMD...  run CMD inside
#   systemd_boot.sh shutdown DIR     orderly shutdown; the disk and /dev stay, but not /run, /tmp and /dev/shm
#   systemd_boot.sh cut-power DIR    the same, but all processes are killed at once
#   systemd_boot.sh boot DIR PID     boot again, in the network of PID; returns while the enabled units start
#   systemd_boot.sh stop DIR         orderly shutdown, then remove everything; also after a start that failed
# DIR holds the state of one machine; several can run side by side.
# YRNODE_BOX_BIND="path ..."   paths to bind read-write: others are copies of the host's, /tmp, /run and /dev/shm empty
# YRNODE_BOX_PYTHON=prefix     a Python installation, which is bound read-only if it is on another file system
# YRNODE_BOX_CGROUP=v2|hybrid  v2 (default): one cgroup2 tree. hybrid: v1 controllers plus unified, where the host
#                              has v1 mounts
# YRNODE_BOX_INIT=none          no systemd: PID 1 only reaps orphans, as in a container
# The network is a private namespace with only lo. /proc/sys is read-only inside.
# The kernel is the host's, so a reboot changes neither its boot ID nor its clocks, and loses no unsynced write.
set -euo pipefail

die() { echo "systemd_boot: $*" >&2; exit 1; }
SYSTEMD=/lib/systemd/systemd
unsupported() { echo "systemd_boot: $*" >&2; exit 77; }

configure_boot() {  # a small boot: journald and nothing that touches the host
  local R=$1 n
  echo "b08dfa6083e7567a1921a715000001fb" >"$R/etc/machine-id"
  : >"$R/etc/fstab"; echo testbox >"$R/etc/hostname"
  mkdir -p "$R/etc/systemd/system"
  for n in systemd-udevd.service systemd-udevd-kernel.socket systemd-udevd-control.socket \
           systemd-udev-trigger.service systemd-timesyncd.service systemd-networkd.service \
           systemd-modules-load.service systemd-sysctl.service apparmor.service \
           systemd-binfmt.service proc-sys-fs-binfmt_misc.automount; do
    ln -sf /dev/null "$R/etc/systemd/system/$n"
  done
  printf '[Unit]\nDescription=test machine\nRequires=multi-user.target\nAfter=basic.target\nAllowIsolate=yes\n' \
    >"$R/etc/systemd/system/testbox.target"
  # It starts the units that a test enables, but not those that the host has enabled.
  rm -f "$R"/etc/systemd/system/{multi-user,default}.target.wants/*.{service,path,socket,timer,mount}
  rmdir "$R"/etc/systemd/system/{multi-user,default}.target.wants 2>/dev/null || true
  rm -rf "$R/lib/systemd/system/multi-user.target.wants"
  ln -sf testbox.target "$R/etc/systemd/system/default.target"
}

stage2() {  # in the new namespaces: build the root, pivot, become systemd
  local D=$1 R=$1/t/root n d
  mount --make-rprivate /
  mkdir -p "$D/t/up" "$D/t/wk" "$R"
  mount -t overlay overlay -o "lowerdir=/,upperdir=$D/t/up,workdir=$D/t/wk" "$R"
  mount -t proc proc "$R/proc"
  mount --bind "$R/proc/sys" "$R/proc/sys"
  mount -o remount,bind,ro "$R/proc/sys"
  mount -t sysfs -o ro sysfs "$R/sys"
  # These are beside the overlay, because a runtime cannot put its own overlays on one.
  for d in dev var/log var/lib/containers var/lib/docker; do
    install -d "$D/t/$d" "$R/$d"; mount --bind "$D/t/$d" "$R/$d"
  done
  for n in null zero full random urandom tty; do
    : >"$R/dev/$n"; mount --bind "/dev/$n" "$R/dev/$n"
  done
  mkdir -p "$R/dev/pts" "$R/dev/shm"
  mount -t devpts -o newinstance,ptmxmode=0666,mode=620 devpts "$R/dev/pts"
  mount -t tmpfs -o mode=1777 tmpfs "$R/dev/shm"
  ln -sfn pts/ptmx "$R/dev/ptmx"; ln -sfn /proc/self/fd "$R/dev/fd"
  for d in run tmp var/tmp; do mount -t tmpfs -o mode=1777 tmpfs "$R/$d"; done
  chmod 755 "$R/run"
  if [ "${YRNODE_BOX_CGROUP:-v2}" = hybrid ]; then
    mount -t tmpfs -o mode=755 tmpfs "$R/sys/fs/cgroup"
    mkdir "$R/sys/fs/cgroup/unified" "$R/sys/fs/cgroup/systemd"
    mount -t cgroup2 cgroup2 "$R/sys/fs/cgroup/unified"
    mount -t cgroup -o none,name=systemd,xattr cgroup "$R/sys/fs/cgroup/systemd"
    for n in $(cat "$D/v1"); do
      mkdir "$R/sys/fs/cgroup/$n"; mount -t cgroup -o "$n" cgroup "$R/sys/fs/cgroup/$n"
    done
  else
    mount -t cgroup2 cgroup2 "$R/sys/fs/cgroup"
  fi
  # It is never writable, because it may be the host's /usr.
  n=${YRNODE_BOX_PYTHON:-}
  [ -d "$R$n/bin" ] || { mkdir -p "$R$n"; mount --bind -o ro "$n" "$R$n"; }
  for n in ${YRNODE_BOX_BIND:-}; do
    if [ -d "$n" ]; then mkdir -p "$R$n"; else mkdir -p "$R$(dirname "$n")"; : >"$R$n"; fi
    mount --rbind "$n" "$R$n"
  done
  [ -e "$R/etc/systemd/system/testbox.target" ] || configure_boot "$R"
  mkdir -p "$R/t.old"; cd "$R"; pivot_root . t.old
  umount -l /t.old; rmdir /t.old
  [ "${YRNODE_BOX_INIT:-}" != none ] || exec env -i bash -c ': >/run/no-init; sleep 1d & wait'
  exec env -i container=testbox PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 \
    "$SYSTEMD" --system --unit=testbox.target --show-status=no
}

inner() { ps -o pid= --ppid "$(cat "$1/pid")" | tr -d ' '; }
in_box() { local D=$1; shift; nsenter -t "$(inner "$D")" -m -p -u -i -n -C -- env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb LANG=C.UTF-8 "$@"; }

start() {
  local D=$1 c
  [ "$(id -u)" = 0 ] || unsupported "needs root"
  [ -x "$SYSTEMD" ] || unsupported "no systemd here"
  for c in unshare nsenter pivot_root; do command -v $c >/dev/null || unsupported "no $c here"; done
  grep -q '\soverlay$' /proc/filesystems || modprobe overlay 2>/dev/null || unsupported "no overlay file system here"
  [ ! -e "$D/t" ] || die "$D is in use"
  mkdir -p "$D/t" "$D/cg"
  # Mount cgroup2 separately, so that the host's mounts do not matter.
  mount -t cgroup2 cgroup2 "$D/cg" 2>/dev/null || { rmdir "$D/t" "$D/cg"; unsupported "cgroup2 cannot be mounted"; }
  mount -t tmpfs tmpfs "$D/t"
  boot "$D" unshare --ipc --net
  [ "${YRNODE_BOX_INIT:-}" != none ] || return 0
  c=$(in_box "$D" systemctl is-system-running --wait || true)
  case $c in running|degraded) echo "$c";; *) die "the boot has ended as $c";; esac
}

boot() {  # DIR, and the command that enters its network and IPC namespaces
  local D name=testbox-$$ n c
  D=$(cd "$1" && pwd); shift
  [ ! -e "$D/pid" ] || die "$D is running"
  mkdir "$D/cg/$name" || unsupported "cgroup2 is read-only"
  echo "$D/cg/$name" >"$D/cgs"; : >"$D/v1"
  if [ "${YRNODE_BOX_CGROUP:-v2}" = hybrid ]; then
    for n in systemd memory pids cpu cpuacct blkio devices freezer cpuset; do
      c=/sys/fs/cgroup/$n; [ -d "$c" ] || continue
      mkdir "$c/$name"; echo "$c/$name" >>"$D/cgs"
      [ $n = systemd ] || echo $n >>"$D/v1"
      [ $n != cpuset ] || { cat $c/cpuset.cpus >"$c/$name/cpuset.cpus"; cat $c/cpuset.mems >"$c/$name/cpuset.mems"; }
    done
  fi
  ( for c in $(cat "$D/cgs"); do echo $BASHPID >"$c/cgroup.procs"; done
    exec "$@" unshare --fork --pid --mount --cgroup --uts --kill-child=SIGKILL \
      bash "$0" stage2 "$D" ) >"$D/log" 2>&1 </dev/null &
  echo $! >"$D/pid"
  for n in $(seq 200); do
    [ -d "/proc/$(cat "$D/pid")" ] || { cat "$D/log" >&2; die "PID 1 ended"; }
    ! in_box "$D" test -e /run/no-init 2>/dev/null || return 0
    # Before the pivot, a command would see the host's files.
    ! in_box "$D" sh -c '[ -e /etc/systemd/system/testbox.target ] && systemctl start basic.target' 2>/dev/null || return 0
    sleep 0.05
  done
  cat "$D/log" >&2; die "not up in time"
}

wait_for_end() {  # DIR SECONDS
  local deadline=$((SECONDS + $2))
  while [ -n "$(inner "$1")" ]; do
    [ $SECONDS -lt $deadline ] || return 1
    sleep 0.05
  done
}

shut_down() {  # DIR SECONDS
  ! in_box "$1" test -e /run/no-init 2>/dev/null || return 0
  in_box "$1" systemctl poweroff 2>/dev/null || true
  wait_for_end "$1" "$2"
}

cut_power() {
  local D=$1 n c
  kill -9 "$(inner "$D")" 2>/dev/null || true
  wait_for_end "$D" 15 || kill -9 "$(cat "$D/pid")"
  for c in $(cat "$D/cgs"); do
    [ ! -e "$c/cgroup.kill" ] || echo 1 >"$c/cgroup.kill"
    for n in 1 2 3 4 5; do find "$c" -depth -type d -exec rmdir {} + 2>/dev/null && break; sleep 0.1; done
  done
  rm -f "$D"/{pid,cgs,v1,log}
}

stop() {
  local D=$1
  [ -e "$D/t" ] || return 0
  if [ -e "$D/pid" ]; then shut_down "$D" 15 || true; cut_power "$D"; fi
  umount -l "$D/cg" "$D/t"; rmdir "$D/cg" "$D/t" "$D"
}

case ${1:-} in
  stage2) stage2 "$2";;
  start) start "$2";;
  exec) shift; in_box "$@";;
  shutdown) shut_down "$2" 400 || die "the shutdown hangs"; cut_power "$2";;
  cut-power) cut_power "$2";;
  boot) boot "$2" nsenter "--net=/proc/$3/ns/net" unshare --ipc;;
  stop) stop "$2";;
  *) sed -n 2,17p "$0";;
esac
