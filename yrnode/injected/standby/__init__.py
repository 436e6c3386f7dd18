"""The program of a standby, which imports vLLM before a restart needs it."""
