"""`yrnode init`, `deploy` and `check --all`. `on_host/` runs on the hosts, and the rest on the operator's machine."""
