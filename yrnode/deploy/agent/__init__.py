"""The agent, which runs a deployment's requests on a host over ssh. It needs only Python 3.7, and no yrnode."""
