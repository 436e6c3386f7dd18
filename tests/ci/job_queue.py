"""Run the tests that are not fast, each file in a process of its own."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.ci.schedule import Lane, QueuedTest, choose_job
from tests.ci.timing import FinishedJob
from tests.support.waiting import scale

PYTEST = (sys.executable, "-m", "pytest")
POLL_PERIOD_S = 0.1
LOWEST_PRIORITY = 19
BACKGROUND_DEADLINE_FACTOR = 10
"""A background job may get no CPU time for many minutes."""


def collect_tests(arguments):
    """Return the exit code of pytest, and the tests that its arguments select."""
    with tempfile.NamedTemporaryFile("r") as listing:
        command = [*PYTEST, *arguments, "--collect-only", f"--write-tests={listing.name}"]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        tests = [QueuedTest(*json.loads(line)) for line in listing]
    if done.returncode:
        print(done.stdout, end="", flush=True)
    return done.returncode, tests


class RunningJob:
    """Its output is printed at its end, so that the lines of two jobs do not mix."""

    def __init__(self, job, arguments, slot, slots):
        self.job = job
        self.slot = slot
        self._began_at = time.monotonic()
        self._files = tempfile.TemporaryDirectory()
        self._output = Path(self._files.name, "output")
        selection = Path(self._files.name, "tests.json")
        selection.write_text(json.dumps([test.id for test in job.tests]))
        is_background = job.lane is Lane.BACKGROUND
        env = {**os.environ, "YRNODE_TEST_SLOT": f"{slot}/{slots}"}
        if is_background:
            env["YRNODE_TEST_DEADLINE_FACTOR"] = str(scale(BACKGROUND_DEADLINE_FACTOR))
        with self._output.open("w") as output:
            self.process = subprocess.Popen(
                [*PYTEST, *arguments, "-m", "", f"--only-tests={selection}"],
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=is_background,
            )
        if is_background:
            _lower_priority(self.process.pid)

    def finish(self):
        """Wait for the end of the job, and report it."""
        code = self.process.wait()
        print(f"-- {self.job.name}", self._output.read_text(errors="replace"), sep="\n", end="", flush=True)
        self._files.cleanup()
        return FinishedJob(self.job, code, time.monotonic() - self._began_at)


def run_queue(jobs, arguments, slots):
    """Return the finished jobs."""
    waiting, running, finished = list(jobs), [], []
    try:
        while waiting or running:
            if job := choose_job(waiting, [each.job for each in running], slots):
                waiting.remove(job)
                taken = {each.slot for each in running if each.job.lane is not Lane.BACKGROUND}
                free_slot = min(set(range(slots)) - taken, default=0)
                running.append(RunningJob(job, arguments, free_slot, slots))
            elif ended := next((each for each in running if each.process.poll() is not None), None):
                running.remove(ended)
                finished.append(ended.finish())
            else:
                time.sleep(POLL_PERIOD_S)
    finally:
        for each in running:
            # Ctrl-C has reached the other jobs, and a second one would interrupt the end of their stacks.
            if each.job.lane is Lane.BACKGROUND:
                each.process.send_signal(signal.SIGINT)
            each.finish()
    return finished


def _lower_priority(pid):
    os.setpriority(os.PRIO_PROCESS, pid, LOWEST_PRIORITY)
    # With autogroups, the kernel first divides the CPU time between sessions, and each component has its own.
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(str(LOWEST_PRIORITY))
