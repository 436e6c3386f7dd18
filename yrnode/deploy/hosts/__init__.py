"""The hosts of a cluster file: their programs, files and daemons."""
