"""Faults on request. With `--fake-faults DIR`, the file `DIR/RANK.PLACE` contains `[lasting] EFFECT [ARGUMENT]`.

RANK is the data-parallel rank, 0 without data parallelism. A fault acts from the next time that its place is reached.
It ends when its file is removed, which a start of the rank does unless it is `lasting`.

  place         reached
  api           by the API server, for each inference request
  engine        by the EngineCore, in each step
  worker        by the last Worker, in each step
  engine-start  by the EngineCore of the next start, and of each start if it is `lasting`
  worker-start  the same for the last Worker

  effect        at each of these places
  die           the process is killed
  freeze        the process is stopped
  spin [S]      it uses CPU time: until the fault ends, or once for S seconds
  hang [S]      the same without CPU time
  compile S     it waits once for a child that uses CPU time for S seconds
  delay S       it waits for S seconds each time
  raise [TEXT]  an exception; for `api` status 500

  place         other effects
  api           `silence`: requests wait, and all other routes answer; `empty`: status 200 without a body
  engine        `garbage`: each token is "!"
  scheduler     `leak`: the KV cache is full, and no request begins; `lose`: new requests are forgotten;
                `wrong-blocks`: a prompt with a cache hit gets nonsense; `skip`: responses get stuck at 80 tokens
  transfer      on a decode rank: `raise`; `hang`; `sleep S`: each one takes S seconds;
                `stale`: it fails for each prefill engine that is new to the rank
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

DEFAULT_ERROR = "ACL stream synchronize failed, error code:507015"
POLL_PERIOD_S = 0.05


@dataclass(frozen=True)
class Fault:
    effect: str = ""
    """What the fault does, such as `hang` or `die`. Empty if there is no fault."""
    argument: str = ""
    is_lasting: bool = False


class Faults:
    """The faults of one rank."""

    def __init__(self, directory: str, rank: int) -> None:
        self._directory = directory
        self._rank = rank

    def read(self, place: str) -> Fault:
        try:
            text = self._get_path(place).read_text().strip() if self._directory else ""
        except FileNotFoundError:
            text = ""
        effect, _, argument = text.removeprefix("lasting ").partition(" ")
        return Fault(effect, argument, text.startswith("lasting "))

    def cure(self) -> None:
        """End the faults that a restart cures."""
        for place in ("api", "engine", "worker", "scheduler", "transfer"):
            self.end(place)

    def reach(self, place: str) -> str:
        """Inject the fault that is set for this place in the code.

        Return its effect, because some are left to the caller.
        """
        fault = self.read(place)
        is_wait = fault.effect in ("spin", "hang")
        is_once = place.endswith("-start") or (is_wait and bool(fault.argument))
        if fault.effect and is_once:
            self.end(place)
        if is_wait:
            end = time.monotonic() + float(fault.argument or "inf")
            while time.monotonic() < end and (is_once or self.read(place) == fault):
                (use_cpu if fault.effect == "spin" else time.sleep)(POLL_PERIOD_S)
        elif fault.effect in ("die", "freeze"):
            os.kill(os.getpid(), signal.SIGKILL if fault.effect == "die" else signal.SIGSTOP)
        elif fault.effect == "compile":
            self.end(place)
            subprocess.run([sys.executable, "-I", "-S", __file__, fault.argument], check=False)
        elif fault.effect == "delay":
            time.sleep(float(fault.argument))
        elif fault.effect == "raise":
            raise RuntimeError(fault.argument or DEFAULT_ERROR)
        return fault.effect

    def end(self, place: str) -> None:
        """End the fault of a place, unless it is lasting."""
        fault = self.read(place)
        if fault.effect and not fault.is_lasting:
            self._get_path(place).unlink(missing_ok=True)

    def _get_path(self, place: str) -> Path:
        return Path(self._directory, f"{self._rank}.{place}")


def use_cpu(duration_s: float) -> None:
    """Use some CPU time all the while, but not a whole core of the machine under test."""
    end = time.monotonic() + duration_s
    while (left_s := end - time.monotonic()) > 0:
        busy_until = time.monotonic() + min(left_s, 0.002)
        while time.monotonic() < busy_until:
            pass
        time.sleep(max(0.0, min(end - time.monotonic(), 0.008)))


if __name__ == "__main__":
    use_cpu(float(sys.argv[1]))
