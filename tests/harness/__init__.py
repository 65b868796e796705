"""Starts real servers and outside programs for the tests, the soak test and the benchmarks. tests/README.md is the guide."""
