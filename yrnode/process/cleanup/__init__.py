"""Find and remove what ended processes have left."""
