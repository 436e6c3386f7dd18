"""Code that runs inside a rank, with vLLM's Python. It imports nothing else of yrnode."""
