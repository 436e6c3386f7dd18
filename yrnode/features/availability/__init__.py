"""When the cluster did not serve fully, and why: the record, `GET /availability` and its command."""
