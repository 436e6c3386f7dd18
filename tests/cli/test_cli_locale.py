"""Commands in a locale without UTF-8."""

import os
import subprocess
import sys

from tests.support.waiting import scale


def test_a_character_that_the_locale_lacks_is_reported_in_one_line(tmp_path):
    file = tmp_path / "cluster.yaml"
    groups = "groups: {g: {ranks: {n0: 1}, model: /模型}}"
    file.write_text(f"cluster: c\nnodes: {{n0: {{address: 127.0.0.2}}}}\n{groups}\n", "utf-8")
    argv = [sys.executable, "-m", "yrnode.cli.main", "render", "--all", "--config", str(file)]
    env = {**os.environ, "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    done = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=scale(60), check=False)
    message = "yrnode: the locale's encoding (ascii) lacks the character U+6A21; set LC_ALL=C.UTF-8\n"
    assert (done.returncode, done.stderr) == (2, message)
