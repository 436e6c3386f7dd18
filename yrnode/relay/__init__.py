"""The relay: a proxy in front of the ranks that authenticates, balances, retries and resumes requests."""
