"""Benchmarks and performance models of machines, collectives and training steps."""
