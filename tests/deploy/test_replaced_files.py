"""A certificate and an API key are replaced on a host with a real podman and pretended NPUs."""

import re
import ssl
import urllib.request

import pytest

from tests.support.images import IMAGE, LIMITS, add_npus, add_podman, needs_podman
from tests.support.ssh_site import MODEL
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs_podman]
RENEW = """mkdir -p /srv/tls; cd /srv/tls
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=entry -days 90 -keyout k -out c 2>log
mv k entry.key; mv c entry.crt; cat entry.crt"""
FILES = """cd /opt; echo export VLLM_API_KEY=old-secret >key.sh; chmod 600 key.sh
echo 1 >1.jinja; echo 2 >2.jinja; ln -s 1.jinja chat.jinja; echo {} >mooncake.json; echo {} >experts.json"""
LINE = (
    f"vllm serve {MODEL} -tp 1 --chat-template /opt/chat.jinja "
    "--ssl-certfile /srv/tls/entry.crt --ssl-keyfile /srv/tls/entry.key"
)


def ask_with_both_keys(site, certificate):
    """Return the HTTP status for the old key and for the new one, or 0 without this certificate."""
    context = ssl.create_default_context(cadata=certificate)
    context.check_hostname = False
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )

    def ask(key):
        request = urllib.request.Request("https://10.77.0.1:8000/v1/models", None, {"Authorization": f"Bearer {key}"})
        try:
            with site.desk.entered(), opener.open(request, timeout=30) as response:
                return response.status
        except OSError as e:
            return getattr(e, "code", 0)

    return ask("old-secret"), ask("new-secret")


def test_a_replaced_file_reaches_the_container_or_is_reported(site):
    host = add_podman(site.add_host())
    add_npus(host, 1)
    host.write_program("/usr/local/bin/podman", 'echo "$@" >>/tmp/commands; exec /usr/bin/podman "$@"')
    host.sh(FILES)
    first = host.sh(RENEW)
    options = (f"--container-option={option}" for option in (*LIMITS, "--device=/dev/davinci0"))
    output = site.run("init", "--hosts=npu1", f"--image={IMAGE}", *options, "--no-api-key", "--", LINE)
    assert "to fix first" not in output
    env = {"MOONCAKE_CONFIG_PATH": "/opt/mooncake.json", "EXPERT_MAP": "/opt/experts.json"}
    site.change({"env_from": ["/opt/key.sh"], "env": env})
    output += site.deploy()
    assert re.findall(r"(\S+), which exists on the host but not in the container", output) == ["/opt/experts.json"]
    assert host.sh("podman exec yrnode cat /opt/mooncake.json") == "{}"
    assert "npu-smi" not in output
    assert ask_with_both_keys(site, first) == (200, 401)

    second = host.sh(RENEW)
    wait_until(lambda: ask_with_both_keys(site, second) == (200, 401), 30)
    site.operate("apply", "--yes")

    host.sh("sed -i s/old/new/ /opt/key.sh; ln -sf 2.jinja /opt/chat.jinja")
    stale = "still has the old /opt/chat.jinja, /opt/key.sh, which the host has replaced; run podman restart yrnode"
    assert stale in site.operate("apply", "--yes", code=1).stderr
    assert stale in site.operate("rollout", "--yes", code=1).stderr
    assert stale in site.deploy(code=1).splitlines()[-1]
    # The daemon reports this part, so that other nodes show it too.
    for command in ("apply", "rollout"):
        assert "the container on npu1 still has the old /opt/key.sh" in site.operate(command, "--dry-run").stdout

    host.run("podman", "restart", "yrnode", timeout=120)
    wait_until(lambda: ask_with_both_keys(site, second) == (401, 200), 120)
    assert "still has the old" not in site.operate("apply", "--yes").stderr
    assert {line.split()[0] for line in host.sh("grep -ae --device= /tmp/commands").splitlines()} == {"create"}
