"""`yrnode init`: write a cluster file for some hosts and the block of a guide."""
