"""A week of planned work and of dead machines, judged by a client. See bench/week/README.md."""
