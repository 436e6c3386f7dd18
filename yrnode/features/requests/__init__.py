"""`yrnode requests`: the access logs and the open requests of the relays, and the stored usage. See README.md."""
