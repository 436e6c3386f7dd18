"""The tutorial of the trial, beside real vllm-ascend and its sample proxy."""

import pytest

from tests.support.ascend import RANK_ENV
from tests.support.trial import Installation, run_trial

pytestmark = [pytest.mark.ascend, pytest.mark.one_release, pytest.mark.timeout(1800)]


def test_the_trial_leaves_the_running_scripts_alone(lab, tmp_path):
    (tmp_path / "prompt").write_text("raise")
    env = RANK_ENV | lab.quick_env | {"ASCEND_LAB_FAULTS": tmp_path}
    directories = (lab.dir, tmp_path)
    run_trial(Installation([str(lab.vllm)], lab.python, lab.proxy, lab.get_model(), env=env, directories=directories))
