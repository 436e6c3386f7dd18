"""Incidents, advice, headline and status."""
