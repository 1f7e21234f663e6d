"""Warm starts: a process of the tests continues in a fork of a server that has imported PyTorch."""
