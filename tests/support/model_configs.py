"""The keys of real models' config.json that decide the size of their KV cache."""

DEEPSEEK_V3 = {
    "model_type": "deepseek_v3",
    "num_hidden_layers": 61,
    "num_attention_heads": 128,
    "num_key_value_heads": 128,
    "kv_lora_rank": 512,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
    "num_nextn_predict_layers": 1,
}
GLM5 = DEEPSEEK_V3 | {
    "model_type": "glm_moe_dsa",
    "num_hidden_layers": 78,
    "num_attention_heads": 64,
    "num_key_value_heads": 64,
    "v_head_dim": 256,
    "index_topk": 2048,
    "index_head_dim": 128,
}
GLM52 = GLM5 | {"indexer_types": ["full" if layer < 3 or layer % 4 == 2 else "shared" for layer in range(78)]}
QWEN3_32B = {
    "model_type": "qwen3",
    "num_hidden_layers": 64,
    "hidden_size": 5120,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 128,
}
