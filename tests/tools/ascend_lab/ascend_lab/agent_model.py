"""Write the model directory for `agent_worker.py`: `python -m ascend_lab.agent_model DIRECTORY`.

Agents estimate four characters for a token, so a tokenizer with one token for each byte would mislead them.
"""

import json
import shutil
import sys
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from tokenizers import ByteLevelBPETokenizer

TEMPLATE = (
    "{% if tools %}<|system|>{{ tools | tojson }}{% endif %}"
    "{% for message in messages %}"
    "<|{{ 'observation' if message.role == 'tool' else message.role }}|>{{ message.content or '' }}"
    "{% for call in message.tool_calls or [] %}"
    "<tool_call>{{ call.function.name }}{{ call.function.arguments | tojson }}</tool_call>"
    "{% endfor %}{% endfor %}<|assistant|><think>"
)


def write_agent_model(directory: Path) -> None:
    shutil.copytree(Path(sys.prefix, "models", "glm5"), directory, dirs_exist_ok=True)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(topics.values(), min_frequency=1, show_progress=False)
    tokenizer.add_special_tokens(["<end>", "<|system|>", "<|user|>", "<|assistant|>", "<|observation|>"])
    for tag in ("think", "tool_call", "arg_key", "arg_value"):
        tokenizer.add_tokens([f"<{tag}>", f"</{tag}>"])
    tokenizer.save(str(directory / "tokenizer.json"))
    end = tokenizer.token_to_id("<end>")
    _update_json(directory / "config.json", vocab_size=tokenizer.get_vocab_size(), eos_token_id=end)
    _update_json(directory / "tokenizer_config.json", chat_template=TEMPLATE)


def _update_json(path: Path, **values: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | values))


if __name__ == "__main__":
    write_agent_model(Path(sys.argv[1]))
