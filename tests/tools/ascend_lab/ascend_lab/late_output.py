"""The output of a step that the device is still computing, for a worker that runs ahead of its device."""

import time
from typing import Any

from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput

from ascend_lab import faults

DEVICE_ERROR = "ACL stream synchronize failed, error code:507015"


class LateOutput(AsyncModelRunnerOutput):  # type: ignore[misc]
    """The thread that waits for it gets the device's errors. In a worker process, that is not the main thread."""

    def __init__(self, output: ModelRunnerOutput, ready_at: float, *, is_poisoned: bool) -> None:
        self._output = output
        self._ready_at = ready_at
        self._is_poisoned = is_poisoned

    def get_output(self) -> ModelRunnerOutput:
        time.sleep(max(0.0, self._ready_at - time.monotonic()))
        if self._is_poisoned or faults.reach("output"):
            raise RuntimeError(DEVICE_ERROR)
        return self._output

    def get_kv_connector_output(self) -> Any:
        return self._output.kv_connector_output
