"""Fault tolerance, fault injection, and post-mortem diagnosis of failed jobs."""
