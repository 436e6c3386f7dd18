"""Code that runs inside a rank, with vLLM's Python. README.md has the rules that apply to it."""
