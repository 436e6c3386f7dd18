"""Checks of the host before a start that belong to no program."""
