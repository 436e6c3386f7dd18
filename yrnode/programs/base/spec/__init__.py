"""What any component is started with: its user, its environment and its Python."""
