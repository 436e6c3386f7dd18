"""The connection to a host, and the wheels for its platform."""
