"""Installation over ssh: `yrnode init`, `deploy` and `check --all`. `phases.py` has the order of a deployment."""
