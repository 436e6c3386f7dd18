"""The tutorial for one machine and the README's short form of it, run as written under a real systemd."""

import json
import re
import urllib.error
import urllib.request

import pytest

from tests.support import netns
from tests.support.node import open_url
from tests.support.pages import ROOT
from tests.support.ssh_site import MODEL, PARTS, VENV, SshSite
from tests.support.waiting import scale, wait_until

TUTORIAL = "docs/tutorials/first-machine.md"
CLUSTER_FILE = "/etc/yrnode/cluster.yaml"
KEY_FILE = "/var/lib/yrnode/generated-api-key"
HEALTH = "http://127.0.0.1:8470/health"
MODELS = f"http://{netns.address(0)}:8000/v1/models"
OWN_VALUES = {"10.0.0.1": netns.address(0), "512000MB": "256MB"}
"""What a reader changes. The other values are true for the test's host."""
PREPARATION = f"""
cp {PARTS}/bin/etcd /usr/local/bin
rm -rf /root/.cache/yrnode
mkdir -p /home/models
cp -r {MODEL} /home/models/GLM-5-w4a8
cp -r {MODEL} /models/GLM-5.2-w4a8
for folder in /usr/local/Ascend/ascend-toolkit /usr/local/Ascend/nnal/atb; do
    mkdir -p $folder
    echo 'export ASCEND_GLOBAL_LOG_LEVEL=3' >$folder/set_env.sh
done
"""
SHELL = f"""
cd {ROOT}
export PIP_NO_INDEX=1 PIP_FIND_LINKS='{VENV}/wheels' PATH=$PATH:/opt/yrnode/bin
yrnode() {{ verb=$1; shift; command yrnode $verb --yes "$@" >&2; }}
"""
"""The reader's shell: in the source directory, offline, and every question is confirmed."""


def read_blocks(page, heading, language):
    """Return the blocks in the section whose heading begins with this text."""
    section = (ROOT / page).read_text("utf-8").partition(f"\n## {heading}")[2].partition("\n## ")[0]
    blocks = re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    assert blocks, heading
    return blocks


def insert_own_values(text):
    for shown, own in OWN_VALUES.items():
        text = text.replace(shown, own)
    return text


def run_block(host, block):
    return host.run("bash", "-exc", SHELL + insert_own_values(block), timeout=400)


def run_step(host, heading):
    return [run_block(host, block) for block in read_blocks(TUTORIAL, heading, "bash")]


def write_with_own_values(host, path, text):
    host.write(path, insert_own_values(text))


def fetch(host, url, key=""):
    """Return the status and the body, or 0 while nothing listens."""

    def request():
        try:
            with open_url(
                urllib.request.Request(url, headers={"Authorization": f"Bearer {key}"}), timeout=scale(20)
            ) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, ""
        except OSError:
            return 0, ""

    return host.in_net(request)


def list_scraped_jobs(host):
    status, body = fetch(host, "http://127.0.0.1:9090/api/v1/targets")
    targets = json.loads(body)["data"]["activeTargets"] if status == 200 else []
    return {target["labels"]["job"] for target in targets if target["health"] == "up"}


@pytest.fixture
def host():
    with SshSite(None) as site:
        created = site.add_host("systemd")
        created.sh(PREPARATION)
        run_step(created, "1.")
        yield created


@pytest.mark.parametrize("page", [TUTORIAL, "README.md"])
def test_the_chinese_page_has_the_same_commands_and_files(page):
    chinese = "README.zh-CN.md" if page == "README.md" else page.replace(".md", ".zh.md")
    texts = (re.sub(r" +# .*", "", (ROOT / each).read_text("utf-8")) for each in (page, chinese))
    english_blocks, chinese_blocks = (re.findall(r"```(?:bash|yaml)\n.*?```", text, re.DOTALL) for text in texts)
    assert english_blocks
    assert chinese_blocks == english_blocks


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_tutorial_serves_is_scraped_and_recovers(host):
    run_step(host, "2.")
    [added] = read_blocks(TUTORIAL, "2.", "yaml")
    write_with_own_values(host, CLUSTER_FILE, f"{host.run('cat', CLUSTER_FILE)}\n{added}")

    _, responses = run_step(host, "3.")
    assert host.systemctl("is-enabled", "yrnode") == "enabled"
    assert '"completion_tokens"' in responses
    assert set(host.pids()) == {"etcd", "coordinator", "worker", "rank/serve/0", "router"}

    [metrics] = run_step(host, "4.")
    assert re.search(r'(?m)^yrnode_component_ready\{.*component="rank/serve/0".*\} 1', metrics)
    [job] = read_blocks(TUTORIAL, "4.", "yaml")
    write_with_own_values(host, "/root/prometheus.yaml", f"global: {{scrape_interval: 1s}}\n{job}")
    host.sh(f"systemd-run {PARTS}/bin/prometheus --config.file=/root/prometheus.yaml --storage.tsdb.path=/root/tsdb")
    wait_until(lambda: list_scraped_jobs(host) >= {"yrnode", "vllm"}, 90)

    # `collect` writes into the working directory.
    [checks] = read_blocks(TUTORIAL, "5.", "bash")
    run_block(host, f"cd /root\n{checks}")
    assert host.status()["cluster_groups"]["serve"]["generation"] == 3

    assert KEY_FILE in host.run("yrnode", "status")
    assert (fetch(host, MODELS)[0], fetch(host, MODELS, host.run("cat", KEY_FILE).strip())[0]) == (401, 200)
    run_step(host, "6.")
    assert fetch(host, MODELS)[0] == 0


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_file_of_the_readme_serves_and_deploy_takes_over_after_the_clean_up(host):
    [file] = read_blocks("README.md", "Run it on one machine", "yaml")
    write_with_own_values(host, CLUSTER_FILE, file)
    installation = read_blocks(TUTORIAL, "3.", "bash")[0]
    run_block(host, installation.replace("systemctl start yrnode", ""))
    [commands] = read_blocks("README.md", "Run it on one machine", "bash")
    assert "yrnode_component_ready" in run_block(host, commands)
    assert fetch(host, HEALTH)[0] == 503
    wait_until(lambda: fetch(host, HEALTH)[0] == 200, 180)
    assert "glm-5" in fetch(host, MODELS, host.run("cat", KEY_FILE).strip())[1]

    run_step(host, "6.")
    run_step(host, "Another model")
    assert host.systemctl("is-active", "yrnode") == "active"
    assert host.status()["cluster_groups"]["replica1"]["generation"] == 1
    assert fetch(host, HEALTH)[0] == 200
