"""Start, adopt and end processes."""
