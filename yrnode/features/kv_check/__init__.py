"""`yrnode kv-check`, which measures the external cache between two nodes."""
