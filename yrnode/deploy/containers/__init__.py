"""The container of a node, with docker, podman or nerdctl."""
