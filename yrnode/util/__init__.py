"""Threads, timers and files, for all packages that have effects."""
