"""`mpidl check`: runs a few steps to verify multi-rank training, resuming and reloading."""
