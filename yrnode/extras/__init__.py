"""What the daemon never needs."""
