"""Encrypted messages between the ranks of a job."""
