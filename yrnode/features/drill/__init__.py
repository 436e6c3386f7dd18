"""Faults that an operator injects with `yrnode drill`."""
