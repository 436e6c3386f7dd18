"""Pure decisions from the facts."""
