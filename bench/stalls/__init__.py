"""The parts of bench/isolation.py, which measures how long one client can stall the others."""
