"""A CPU worker that computes wrongly while the file `$FAULT_FILE` names a fault. Runs in vLLM's Python."""

import os
from pathlib import Path
from typing import Any

from vllm.v1.worker.cpu_worker import CPUWorker


class FaultyWorker(CPUWorker):  # type: ignore[misc]
    fault = ""

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        super().load_model(*args, **kwargs)
        model = self.get_model()
        model.model.layers[15].mlp.register_forward_hook(self._spoil_value)
        model.model.layers[0].mlp.register_forward_hook(self._drop_layer)
        model.model.embed_tokens.register_forward_pre_hook(self._shift_tokens)
        model.logits_processor.register_forward_hook(self._shift_logits)

    def _spoil_value(self, _module: Any, _inputs: Any, output: Any) -> None:
        if self.fault == "nan":
            output[:, 0] = float("nan")

    def _drop_layer(self, _module: Any, _inputs: Any, output: Any) -> None:
        if self.fault == "layer":
            output.zero_()

    def _shift_tokens(self, _module: Any, inputs: Any) -> Any:
        """As if the tokenizer numbered each token one higher than the model does."""
        size = self.model_config.get_vocab_size()
        return ((inputs[0] + 1) % size,) if self.fault == "tokenizer" else None

    def _shift_logits(self, _module: Any, _inputs: Any, logits: Any) -> Any:
        return logits.roll(-1, -1) if self.fault == "tokenizer" else None

    def execute_model(self, scheduler_output: Any) -> Any:
        self.fault = Path(os.environ["FAULT_FILE"]).read_text()
        for request in scheduler_output.scheduled_new_reqs if self.fault == "cache" else ():
            hits = request.block_ids[0][: request.num_computed_tokens // self.cache_config.block_size]
            for cache in self.model_runner.kv_caches:
                cache[hits] = 0
        return super().execute_model(scheduler_output)
