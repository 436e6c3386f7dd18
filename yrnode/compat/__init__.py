"""What earlier releases have left."""
