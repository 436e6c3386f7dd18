# shellcheck shell=sh
# Become root and start the agent. Stdin has a line each with a Python, the password for sudo, and the agent's source.
IFS= read -r named
IFS= read -r password
for candidate in "$named" python3 python3.12 python3.11 python3.13 python3.10 python3.15 python3.14 \
    /usr/local/python3*/bin/python3; do
    python=$(command -v -- "$candidate") && "$python" -I -c 'import sys; sys.exit(sys.version_info < (3, 7))' && break
    python=
done
[ -n "$python" ] || { echo "it has no Python 3.10 or later; install one, or name it with --python or deploy.python" >&2; exit 1; }
sudo=
if [ "$1" = root ] && [ "$(id -u)" != 0 ]; then
    sudo="sudo -n -H"
    $sudo true || { [ -n "$password" ] && printf '%s\n' "$password" | sudo -S -p '' -v; } || exit 77
fi
# Without exec, because sudo remembers a password by its parent process.
$sudo "$python" -I -B -c 'import json, sys; exec(json.loads(sys.stdin.buffer.readline()))' "$(id -un)" "${SSH_CONNECTION:-}"
exit
