"""Pure decisions from a snapshot."""
