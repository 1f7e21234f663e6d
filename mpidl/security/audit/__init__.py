"""A tamper-evident audit log of who did what with which data and models."""
