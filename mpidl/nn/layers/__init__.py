"""The built-in layers, grouped by family."""
