"""Identities: names, certificates, private keys, and certificate validation."""
