"""`python make_reciting_model.py DIRECTORY ANSWERS`: train a tiny model to continue each key with its value."""

import json
import sys

import tokenizers
import torch
import transformers

MAX_STEPS = 3000
MAX_LOSS = 0.2
"""Of any token, so that no rounding changes an answer."""


def create_tokenizer():
    level = tokenizers.pre_tokenizers.ByteLevel
    core = tokenizers.Tokenizer(tokenizers.models.BPE({c: at for at, c in enumerate(sorted(level.alphabet()))}, []))
    core.pre_tokenizer = level(add_prefix_space=False)
    core.decoder = tokenizers.decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<end>", pad_token="<end>")
    tokenizer.add_tokens([f"<{end}{name}>" for name in ("think", "tool_call") for end in ("", "/")])
    tokenizer.chat_template = "{{ messages[0].content }}"
    return tokenizer


def main(directory, answers):
    torch.manual_seed(1)
    tokenizer = create_tokenizer()
    tokens = tokenizer(
        [f"{key}{text}<end>" for key, text in answers.items()], padding=True, return_tensors="pt"
    ).input_ids
    config = transformers.Qwen3Config(
        vocab_size=len(tokenizer), eos_token_id=tokenizer.eos_token_id, hidden_size=64, intermediate_size=128,
        num_hidden_layers=2, num_attention_heads=2, num_key_value_heads=2, head_dim=32,
    )  # fmt: skip
    model = transformers.AutoModelForCausalLM.from_config(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
    for _ in range(MAX_STEPS):
        losses = torch.nn.functional.cross_entropy(model(tokens).logits[:, :-1].mT, tokens[:, 1:], reduction="none")
        if losses.max() < MAX_LOSS:
            tokenizer.save_pretrained(directory)
            model.save_pretrained(directory)
            return
        optimizer.zero_grad()
        losses.mean().backward()
        optimizer.step()
    sys.exit("the model has not learned its answers")


main(sys.argv[1], json.loads(sys.argv[2]))
