"""The fake vLLM, which also logs the length of each prompt, and ends an evident answer as a real model does."""

import sys

from yrnode.fake_vllm import leader, scheduler
from yrnode.fake_vllm.process_titles import write_log_record

RECORD = "Tokens of a new prompt: "


class RecordedRequest(scheduler.EngineRequest):
    def __init__(self, **fields):
        super().__init__(**fields)
        write_log_record("INFO", f"{RECORD}{len(self.tokens)}")

    def get_finish_reason(self):
        is_complete = self.generated == len(self.answer) and not self.ignore_eos
        return super().get_finish_reason() or ("stop" if is_complete else None)


if __name__ == "__main__":
    scheduler.EngineRequest = RecordedRequest
    sys.exit(leader.main(sys.argv[1:]))
