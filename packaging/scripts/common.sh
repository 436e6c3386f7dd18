# POSIX sh functions for the .deb and .rpm scripts and for /usr/lib/yrnode/setup. The build prepends the variables
# `version`, `pythons` and `slot` (the name of the script, such as postinst).
#
# Each setup creates a new virtual environment below venvs/, and activates it by atomically replacing the link `venv`.
# /usr/bin/yrnode follows the link. A running daemon uses the real path, so it keeps the modules of its own version
# until it exits.
set -eu
root=/usr/lib/yrnode
unit=yrnode.service
wheels=$root/wheelhouse
# rpm runs its scripts with a minimal PATH.
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH
umask 022
new=

log() { echo "yrnode: $*" >&2; }
die() { log "$*"; exit 1; }
has_systemd() { [ -d /run/systemd/system ]; }
# The unit and the environments then belong to a container of `yrnode deploy`.
has_container() { grep -qs /usr/libexec/yrnode-container "/etc/systemd/system/$unit"; }
# Appended to error messages. Running the setup again is safe with either package manager.
RETRY_HINT="then run $root/setup"

# Print the version of a Python. Fail if it is unsupported or has no venv module.
version_of() {
    found=$("$1" -I -c 'import sys, venv; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) || return 1
    case " $pythons " in *" $found "*) echo "$found" ;; *) return 1 ;; esac
}

setting() { sed -n "s/^$1=\"\{0,1\}\([^\"]*\)\"\{0,1\}\$/\1/p" /etc/yrnode/environment 2>/dev/null | tail -n 1; }

# Print the path of the Python to use: YRNODE_PYTHON, else python3, else any supported version. Links are resolved,
# because python3 may point to another version later.
find_python() {
    named=${YRNODE_PYTHON:-$(setting YRNODE_PYTHON)}
    versions='python3.12 python3.11 python3.13 python3.10 python3.15 python3.14'
    for python in ${named:-python3 $versions /usr/local/python3*/bin/python3}; do
        if version_of "$python" >/dev/null; then
            "$python" -I -c 'import os, sys; print(os.path.realpath(sys.executable))'
            return
        fi
    done
    if [ -n "$named" ]; then
        die "YRNODE_PYTHON=$named is not a supported Python ($pythons) with the venv module: correct it, $RETRY_HINT"
    fi
    die "found no supported Python ($pythons) with the venv module (python3 is" \
        "$(python3 -V 2>/dev/null || echo missing)): install one, set it in /etc/yrnode/environment as" \
        "YRNODE_PYTHON=/path/to/python3, $RETRY_HINT"
}

# The users that etcd and the router run as. They are never removed, because a new user could inherit their files.
create_users() {
    for user in yrnode-etcd yrnode-router; do
        id "$user" >/dev/null 2>&1 || useradd --system --user-group --no-create-home --home-dir /nonexistent \
            --shell /usr/sbin/nologin --comment "Runs a component of yrnode" "$user" ||
            log "the user $user could not be created, so that component runs as root"
    done
}

# Create the environment $new offline, without the host's pip or its configuration.
create_venv() {
    "$1" -I -m venv --without-pip "$new" &&
        PIP_CONFIG_FILE=/dev/null "$new/bin/python" -I "$(echo "$wheels"/pip-*.whl)/pip" install --isolated --quiet \
            --no-input --no-cache-dir --disable-pip-version-check --root-user-action=ignore --no-warn-script-location \
            --no-index --find-links "$wheels" --require-hashes -r "$wheels/requirements.txt" >&2 &&
        # root's PYTHONPATH may name the current directory, which any user may own
        sed -i '1s/$/ -I/' "$new/bin/yrnode" && "$new/bin/yrnode" --version >/dev/null &&
        "$new/bin/python" -I -c 'import yrnode.api.server, yrnode.cli.run, yrnode.node.daemon.supervisor'
}

# Check that the new version accepts the cluster file, using the arguments and environment of the running daemon.
validate_cluster_file() {
    pid=$(systemctl show --property MainPID --value "$unit")
    case $(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline") in *yrnode\ run*) ;; *) return 0 ;; esac
    "$new/bin/python" -I - "$pid" >/dev/null <<'END'
import os
import sys

of = f"/proc/{sys.argv[1]}/"
with open(of + "cmdline") as f, open(of + "environ", errors="surrogateescape") as g:
    argv = f.read().split("\0")[:-1]
    variables = dict(line.split("=", 1) for line in g.read().split("\0") if "=" in line)
os.chdir(of + "cwd")
after = argv[argv.index("run") + 1 :]
os.execve(sys.executable, [sys.executable, "-I", "-m", "yrnode.cli.main", "render", *after], variables)
END
}

activate_venv() {
    ln -sfn "venvs/${1##*/}" "$root/.venv.new"
    mv -fT "$root/.venv.new" "$root/venv"
}

# Print the pids of root's Python processes with $1 in their command line. Other users could forge a command line, so
# they are ignored. grep reads the pattern from stdin, so that it does not match itself.
# shellcheck disable=SC2062
list_python_pids() {
    for file in $(echo "$1" | grep -lsaF -f - /proc/[0-9]*/cmdline); do
        case $(readlink "${file%/cmdline}/exe") in */python*) ;; *) continue ;; esac
        [ "$(stat -c %u "${file%/cmdline}" 2>/dev/null)" = 0 ] || continue
        file=${file#/proc/}
        echo "${file%/cmdline}"
    done
}

# Print the pids of daemons that run from this installation.
daemons() {
    for pid in $(list_python_pids "$root/venvs/"); do
        case $(tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline") in
            *"/yrnode run "* | *"/yrnode/__main__.py run "*) echo "$pid" ;;
        esac
    done
}

# Remove old environments that no process uses.
prune() {
    for other in "$root"/venvs/*; do
        [ "venvs/${other##*/}" = "$(readlink "$root/venv")" ] || [ -n "$(list_python_pids "$other/")" ] || rm -rf "$other"
    done
}

set_up() {
    if has_container; then
        ln -sfn "$root/in-container" /usr/bin/yrnode
        log "yrnode runs in a container on this host, and keeps its version; upgrade it with yrnode deploy"
        return
    fi
    old=$(readlink "$root/venv") || old=
    python=$(find_python)
    mkdir -p "$root/venvs"
    new=$(mktemp -d "$root/venvs/$version-XXXXXX")
    trap 'rm -rf "$new"' EXIT
    chmod 755 "$new"
    create_venv "$python" || die "version $version cannot be set up with $python, and nothing has changed. Fix the error above, $RETRY_HINT"
    if has_systemd; then
        validate_cluster_file || die "version $version rejects the current cluster file, and nothing has changed. Fix" \
            "the error above, $RETRY_HINT"
    fi
    # With SELinux, systemd can only start programs that have the right label.
    ! command -v restorecon >/dev/null || restorecon -R "$new" || :
    create_users
    # a power cut must not leave a link to files that are not written yet
    sync -f "$new"
    activate_venv "$new"
    trap - EXIT
    if has_systemd; then
        systemd-tmpfiles --create yrnode.conf || log "/run/yrnode could not be created; the service creates it when it starts"
        systemctl daemon-reload
        # Only the daemon restarts. Its components keep running, and the new daemon adopts them.
        if ! systemctl --quiet is-active "$unit"; then
            # Do not wait for a service that is still trying to start: its failure would not be caused by the upgrade.
            systemctl --no-block try-restart "$unit"
        elif ! systemctl try-restart "$unit"; then
            [ -z "$old" ] || activate_venv "$old"
            systemctl --no-block restart "$unit"
            die "version $version did not start (journalctl -u yrnode); the previous version was restored. Fix the error, $RETRY_HINT"
        fi
    else
        for pid in $(daemons); do log "the previous version still runs as pid $pid: kill -USR1 $pid, then yrnode run"; done
    fi
    prune
    [ ! -f "/etc/systemd/system/$unit" ] || log "/etc/systemd/system/$unit overrides the package's unit: remove it," \
        "then systemctl daemon-reload"
    [ -n "$old" ] || log "put a cluster file into /etc/yrnode/cluster.yaml (examples: /usr/share/yrnode/config), then" \
        "yrnode check && systemctl enable --now yrnode"
}

# Stop the service before the package is removed. If that fails, the removal is aborted.
stop() {
    ! has_container || die "a container uses $root, so the package is not removed: run yrnode deploy --remove first"
    if has_systemd; then
        ! systemctl --quiet is-active "$unit" || log "stopping all components of this node in order; this can take minutes"
        systemctl stop "$unit" || die "the service did not stop (journalctl -u yrnode), so the package is not removed"
    fi
    pids=$(daemons)
    [ -z "$pids" ] || die "yrnode is running outside the service (pid $pids), so the package is not removed: kill -TERM it first"
    systemctl --quiet disable "$unit" 2>/dev/null || :
    # Components still run if the daemon was killed, or exited without stopping them.
    left=$(grep -lsazE '^YRNODE_INSTANCE=' /proc/[0-9]*/environ | sed 's|/proc/||; s|/environ||' | tr '\n' ' ')
    [ -z "$left" ] || log "these processes keep running without supervision: pid $left"
}

# Clean up after the package was removed.
remove_venvs() {
    rm -rf "$root/venvs" "$root/venv" "$root/.venv.new"
    rmdir "$root" 2>/dev/null || :
    ! has_systemd || systemctl daemon-reload
}

# Remove the given directories if they are empty, and report the others. Configuration and etcd data are never deleted.
report_kept_directories() {
    kept=
    for place in "$@"; do
        rmdir "$place" 2>/dev/null || [ ! -e "$place" ] || kept="$kept $place"
    done
    [ -z "$kept" ] || log "kept these directories, and all others in the cluster file:$kept"
}
