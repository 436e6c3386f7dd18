"""How to run each program."""
