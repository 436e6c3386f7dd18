"""The types of all JSON that the API and the commands return, with the meaning of each key.

The code that builds the JSON imports them only for mypy, so they cost a running daemon nothing. `/openapi.json` and
docs/reference/api.md are generated from them. tests/interface fails if a key of the last release is gone.
"""
