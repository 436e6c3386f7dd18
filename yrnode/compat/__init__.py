"""Migrations of the data that earlier releases have stored."""
