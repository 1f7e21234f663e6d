"""Samplers, which define the order of samples, and the prefetching data loader."""
