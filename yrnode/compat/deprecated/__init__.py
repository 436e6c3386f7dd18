"""The names of release 1140e47 that have been replaced. They keep working: see docs/reference/deprecated.md.

`names` has the tables. Each other module applies them at one edge of yrnode, so no other package knows these names.
`messages` reads the texts of earlier daemons.
"""
