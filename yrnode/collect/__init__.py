"""`yrnode collect`: the support archive."""
