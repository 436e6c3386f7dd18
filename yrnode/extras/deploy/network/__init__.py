"""Test the connections between the hosts, and from the operator's machine to the endpoint."""
