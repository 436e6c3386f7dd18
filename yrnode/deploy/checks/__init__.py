"""Check the hosts and their network before a deployment, and the endpoint after it."""
