"""Measure `rank.answers` with a real vLLM on CPU and a small trained model: `make bench ONLY=wrong-answers`."""
