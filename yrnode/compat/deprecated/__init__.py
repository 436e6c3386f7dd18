"""The names of release 1140e47 that later releases have replaced. They keep working: see docs/deprecated.md.

`names` has the tables. Each other module applies them at one edge of yrnode, so no other package knows these names.
"""
