"""What the relay shares with the daemon and the commands. Other packages import nothing else of the relay."""
