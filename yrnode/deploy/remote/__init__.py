"""Run a command of yrnode on a node or in its container, as if it ran where it was typed."""
