"""`yrnode demo`: a small cluster on this machine."""
