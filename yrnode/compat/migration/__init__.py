"""Recognize the format of stored data, and convert format 1 (release 1140e47) to format 2.

No other package knows the files, keys and words of format 1.
"""
