"""`yrnode init` and `deploy` on two hosts with real vllm-ascend, which only a login has in its PATH."""

import pytest

from tests.support.ascend import RANK_ENV
from tests.support.cluster_file import ClusterFile
from tests.support.ssh_site import ADDRESS, PROGRAMS, VENV, SshSite

pytestmark = [pytest.mark.ascend, pytest.mark.timeout(1200), pytest.mark.releases("0.35.0rc1")]


def test_two_hosts_serve(lab):
    with SshSite(VENV / "bin/yrnode") as site:
        for _ in range(2):
            host = site.add_host(bind=[lab.dir])
            host.sh(f"rm /usr/local/bin/vllm; echo 'PATH={lab.dir}/bin:$PATH' >/root/.profile")
        flags = f"--model={lab.get_model()}", "--address", ADDRESS, *PROGRAMS, "--", "--max-model-len", "8192"
        assert "no external KV cache" not in site.run("init", "--hosts=npu[1-2]", *flags)
        file = ClusterFile.parse(site.file.read_text())
        site.file.write_text(str(file.changed({"env": RANK_ENV | lab.quick_env | lab.device_env})))
        assert site.complete(site.deploy(*PROGRAMS, "--timeout=10m")) == 4
