"""The cases, application mixes and load generators of commands.py."""
