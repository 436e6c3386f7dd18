"""The `worker-cls` that responds to coding agents by `agent_script.py`."""

from dataclasses import dataclass
from typing import Any

from tokenizers import Tokenizer
from vllm_ascend.worker.worker import NPUWorker

from ascend_lab import agent_script, faults

MIDWAY_TOKENS = 20
"""After so many new tokens, the worker logs the response and reaches the fault `midway` in each step."""


@dataclass(frozen=True)
class ScriptedResponse:
    task: str
    start: int
    """The position of its first token. For a resumed stream, it is within the prompt."""
    tokens: list[int]


class AgentWorker(NPUWorker):  # type: ignore[misc]
    def init_device(self) -> None:
        super().init_device()
        self._tokenizer = Tokenizer.from_file(f"{self.model_config.model}/tokenizer.json")
        self._responses: dict[int, ScriptedResponse] = {}
        """By the identity of the prompt."""

    def execute_model(self, step: Any) -> Any:
        for new in step.scheduled_new_reqs:
            self._responses[id(new.prompt_token_ids)] = self._plan_response(new.prompt_token_ids)
        return super().execute_model(step)

    def choose_tokens(self, prompt: list[int], position: int) -> list[int]:
        response = self._responses[id(prompt)]
        if not len(prompt) <= position < response.start + len(response.tokens):
            return list(super().choose_tokens(prompt, position))
        new_tokens = position - len(prompt)
        if new_tokens == MIDWAY_TOKENS:
            verb = "resumed" if len(prompt) > response.start else "began"
            print(f"{verb} a response for {response.task} at token {len(prompt)}", flush=True)
        if new_tokens >= MIDWAY_TOKENS:
            faults.reach("midway")
        return [response.tokens[position - response.start]]

    def _plan_response(self, prompt: list[int]) -> ScriptedResponse:
        think = self._tokenizer.token_to_id("<think>")
        start = len(prompt) - prompt[::-1].index(think) if think in prompt else 0
        text = self._tokenizer.decode(prompt[:start], skip_special_tokens=False)
        response = agent_script.compose_response(text)
        tokens = self._tokenizer.encode(f"{response}<end>").ids if response else []
        return ScriptedResponse(agent_script.find_task_name(text), start, tokens)
