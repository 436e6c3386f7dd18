# shellcheck shell=sh
# The commands of yrnode.service on a host with a container. Usage: sh THIS_FILE RUNTIME COMMAND
set -eu
runtime=$1
# With this variable, podman would leave the container's monitor in the unit's control group.
unset INVOCATION_ID

read_state() { "$runtime" container inspect --format '{{.State.Running}} {{.State.ExitCode}}' "$1" 2>/dev/null; }

stop_container() {
    case $(read_state "$1") in true*) "$runtime" stop "$1" >/dev/null ;; esac
}

# False if Docker has not run since the boot, because some hosts enable only its socket.
was_docker_stopped() {
    [ "${runtime##*/}" = docker ] || return 1
    systemctl is-active docker.service | grep -qx -e inactive -e deactivating &&
        systemctl show --property=ActiveExitTimestampMonotonic docker.service | grep -q '=[1-9]'
}

start() {
    # Any docker command would start it again through docker.socket.
    if was_docker_stopped; then
        echo "Docker was stopped; the container starts after: systemctl start docker" >&2
        return 1
    fi
    if read_state yrnode >/dev/null; then
        # Podman 4 cannot remove the restart policy of a container whose replacement was interrupted.
        stop_container yrnode-replaced
    elif read_state yrnode-replaced >/dev/null; then
        # A replacement has failed before it had a new container. A deployment that still runs holds this lock.
        flock --nonblock /usr/lib "$runtime" rename yrnode-replaced yrnode
    fi
    "$runtime" start yrnode >/dev/null
    echo "the container runs; for its log, run: ${runtime##*/} logs yrnode"
}

# After `docker kill --signal`, Docker would ignore a restart policy.
restart_daemon() { "$runtime" exec yrnode sh -c 'kill -USR1 1'; }

# When Docker stops, it stops its containers in the same way as an operator.
is_docker_down() {
    [ "${runtime##*/}" = docker ] && ! systemctl --quiet is-active docker.service &&
        systemctl cat docker.service >/dev/null 2>&1
}

was_stopped_by_operator() {
    ! is_docker_down || return 1
    # `docker restart` looks like a stop at first.
    sleep 5
    [ "$(read_state yrnode)" = "false 0" ]
}

# Only systemd's list of jobs shows whether the unit stops or restarts.
read_job() { systemctl list-jobs --no-legend --full | sed -n 's/^ *[0-9]* *yrnode\.service  *\([a-z]*\).*/\1/p'; }

# After an exit code of 1, systemd starts the unit again.
finish() {
    job=$(read_job)
    if [ -z "$job" ]; then
        ! was_stopped_by_operator || return 0
        job=$(read_job)
    fi
    case $job in
    stop) stop_container yrnode ;;
    restart) restart_daemon || : ;;
    *) return 1 ;;
    esac
}

case $2 in
wait) exec "$runtime" wait yrnode >/dev/null ;;
*) "$2" ;;
esac
