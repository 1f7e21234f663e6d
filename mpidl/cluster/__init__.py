"""Batch scheduler support: submitting jobs, tracking them, and probing clusters."""
