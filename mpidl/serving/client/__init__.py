"""Clients for the inference server."""
