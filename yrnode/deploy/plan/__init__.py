"""Decide what a deployment changes, and in which order."""
