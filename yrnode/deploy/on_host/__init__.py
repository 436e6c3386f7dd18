"""Functions that run on a host with the staged yrnode, or in its container."""
