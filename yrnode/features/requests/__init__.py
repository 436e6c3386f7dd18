"""`yrnode requests`, which searches the access logs and lists the open requests of the relays."""
