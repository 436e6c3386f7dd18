"""The functions that a deployment calls on a host or in its container, with the copy of yrnode that it has staged."""
