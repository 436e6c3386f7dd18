"""The plug-in that protects vLLM from faults of the external KV cache. README.md has its design."""
