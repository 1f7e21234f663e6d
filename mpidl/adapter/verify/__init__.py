"""Checks that a saved, converted or exported model gives the same outputs as the original."""
