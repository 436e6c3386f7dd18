"""The daemon and its effects."""
