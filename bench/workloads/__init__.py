"""The servers, data and load generators that the benchmarks share, and the cases and application mixes of commands.py."""
