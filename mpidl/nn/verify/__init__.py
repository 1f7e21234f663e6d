"""Checks that a saved, converted or exported model computes what its original computes."""
