"""The checkpoint file format, and parallel writing and reading of it."""
