"""The format of what yrnode stores: in `state_dir`, in the event log, and in etcd. See docs/upgrading.md."""

FORMAT = 2
"""Additions keep the number. Data with a higher one is left unchanged."""
FORMAT_KEY = "format"
"""The key of the number in each value of etcd and in each line of the event log."""
