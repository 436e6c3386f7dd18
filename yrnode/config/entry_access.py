"""The words with which `yrnode check` and the status warn of an entry without a guard."""

OPEN_ENTRY = "the entry is open: any client can use all paths of the router, also those that add a backend"
CLOSING = "set router.guard to true, which needs router.relay, and roll it out"
