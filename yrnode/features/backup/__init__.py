"""`yrnode backup` and `yrnode restore`."""
