"""Recognize the format of stored data, convert format 1 (release 1140e47) to format 2, and read old revisions.

No other package knows the files, keys and words of format 1.
"""
