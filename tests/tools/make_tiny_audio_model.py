"""Make a tiny multimodal model without weights, for `--load-format dummy`. One for images would need torchvision.

usage: make_tiny_audio_model.py TEXT_MODEL OUTDIR   TEXT_MODEL: tiny-dense. Run it with the Python of the lab.
"""

import sys

from transformers import AutoTokenizer, Qwen2AudioConfig, Qwen2AudioProcessor, WhisperFeatureExtractor

TEXT = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
AUDIO = {"d_model": 64, "encoder_ffn_dim": 64, "encoder_layers": 1, "encoder_attention_heads": 2}


def main(text_model: str, out: str) -> None:
    tokenizer = AutoTokenizer.from_pretrained(text_model)
    tokenizer.add_tokens(["<|AUDIO|>", "<|audio_bos|>", "<|audio_eos|>"], special_tokens=True)
    config = Qwen2AudioConfig(
        audio_config=AUDIO,
        text_config={**TEXT, "num_key_value_heads": 1, "vocab_size": 512},
        audio_token_index=tokenizer.convert_tokens_to_ids("<|AUDIO|>"),
        architectures=["Qwen2AudioForConditionalGeneration"],
    )
    config.save_pretrained(out)
    Qwen2AudioProcessor(WhisperFeatureExtractor(feature_size=128), tokenizer).save_pretrained(out)


if __name__ == "__main__":
    main(*sys.argv[1:])
