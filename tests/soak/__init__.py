"""Tests that kvd stays within its memory and its disk. `make soak` runs this package; see docs/internals/testing.md."""
