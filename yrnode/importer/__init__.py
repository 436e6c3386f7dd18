"""`yrnode import`: turn start scripts into a cluster file."""
