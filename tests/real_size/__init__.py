"""Ordinary work at real size, from real clients with their default settings."""
