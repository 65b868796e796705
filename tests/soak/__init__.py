"""Tests that kvd stays within its memory and its disk. `make soak` runs this package, and docs/reliability.md describes it."""
