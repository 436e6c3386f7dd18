"""The daemon's log on real file descriptors."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.waiting import scale

SCRIPT = """
import logging
from yrnode.telemetry.log import configure_logging
configure_logging(journal_socket="/nowhere")
log = logging.getLogger("yrnode.x")
log.debug("not logged")
log.info("worker: %s", "starting")
log.warning("two\\nlines and \\x1b[31mred")
log.error("long %s", "ä" * 5000)
log.info("broken %d", "x")
log.info("caf\\udcff")
try:
    {}["missing"]
except KeyError:
    log.exception("reconcile failed")
"""


def run(script=SCRIPT, **options):
    child = subprocess.run(
        [sys.executable, "-c", script], stderr=subprocess.PIPE, timeout=scale(20), check=False, **options
    )
    assert child.returncode == 0, child.stderr
    return child.stderr.decode().splitlines()


def test_each_record_is_one_line_with_time_and_level():
    lines = run()
    timestamp = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}\+00:00 ")
    assert all(timestamp.match(line) for line in lines[:3])
    starting, escaped, long, invalid, surrogate, exception = (timestamp.sub("", line) for line in lines)
    assert starting == "INFO worker: starting"
    assert escaped == "WARNING two\\nlines and \\x1b[31mred"
    assert len(lines[2].encode()) <= 4000
    assert long.endswith("…")
    assert "yrnode.x: TypeError" in invalid
    assert surrogate.endswith("INFO caf\\udcff")
    assert re.search(r"ERROR reconcile failed: KeyError: 'missing' \(<string>:\d+ <module>\)$", exception)


def test_secrets_are_redacted_in_messages_and_exceptions():
    script = (
        "import logging\nfrom yrnode.model.redaction import Redactor\n"
        "from yrnode.telemetry.log import configure_logging\n"
        "configure_logging(journal_socket='/nowhere', redact=Redactor(['known-4e1b']))\n"
        "logging.getLogger('x').info('%s', 'known-4e1b at http://me:pw77@host')\n"
        "try:\n    raise ValueError('api_key: abcdef')\nexcept ValueError:\n    logging.exception('it failed')\n"
    )
    message, exception = run(script)
    assert message.endswith("INFO *** at http://***@host")
    assert "it failed: ValueError: api_key: *** (" in exception


def test_a_journal_without_its_socket_gets_lines_with_priority_and_without_time(run_in_journal):
    lines = run_in_journal(SCRIPT)
    assert lines[0] == "<6>worker: starting"
    assert lines[1] == "<4>two\\nlines and \\x1b[31mred"
    assert lines[5].startswith("<3>reconcile failed")


def test_the_variable_of_the_journal_may_belong_to_another_stream():
    assert run(env={**os.environ, "JOURNAL_STREAM": "1:1"})[0].startswith("20")


@pytest.mark.parametrize("stderr", ["closed", "/dev/full", "closed pipe"])
def test_a_stderr_that_cannot_be_written_raises_nothing(stderr):
    redirection = {"closed": "2>&-", "/dev/full": "2>/dev/full", "closed pipe": ""}[stderr]
    read, write = os.pipe()
    os.close(read)
    try:
        argv = ["sh", "-c", f'exec "$0" -c "$1" {redirection}', sys.executable, f"{SCRIPT}\nprint('alive')"]
        child = subprocess.run(argv, stdout=subprocess.PIPE, stderr=write, timeout=scale(20), check=False)
    finally:
        os.close(write)
    assert (child.returncode, child.stdout) == (0, b"alive\n")


FLOOD = """
import logging, sys
from yrnode.telemetry.log import configure_logging
configure_logging()
for i in range(2000):
    logging.info("%s", "x" * 200)
print("written", flush=True)
sys.stdin.readline()
logging.info("back")
"""


def test_a_reader_that_has_stopped_does_not_block_the_daemon(spawn):
    pipe = subprocess.PIPE
    child = spawn([sys.executable, "-c", FLOOD], stdin=pipe, stdout=pipe, stderr=pipe)
    assert child.stdout.readline() == b"written\n"
    os.set_blocking(child.stderr.fileno(), False)
    child.stderr.read()
    os.set_blocking(child.stderr.fileno(), True)
    child.stdin.write(b"\n")
    child.stdin.close()
    last = child.stderr.read().decode()
    assert re.search(r"INFO back \[\d+ lines before this one were dropped\]$", last.strip())
    assert child.wait(scale(30)) == 0
