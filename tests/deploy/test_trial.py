"""The tutorial of the trial with the fake vLLM. tests/ascend/test_real_trial.py runs it with the real one."""

import sys
from pathlib import Path

import pytest

from tests.support import ascend_proxy
from tests.support.ssh_site import MODEL
from tests.support.trial import Installation, run_trial

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_the_trial_leaves_the_running_scripts_alone():
    vllm = [sys.executable, "-m", "yrnode.fake_vllm"]
    proxy = Path(ascend_proxy.__file__)
    run_trial(Installation(vllm, Path(sys.executable), proxy, Path(MODEL), flags="--fake-decode-only"))
