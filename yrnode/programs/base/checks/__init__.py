"""Checks of a running component or node that belong to no program."""
