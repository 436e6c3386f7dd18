"""The middleware in vLLM's API server: resumed streams, handoffs and stuck requests."""
