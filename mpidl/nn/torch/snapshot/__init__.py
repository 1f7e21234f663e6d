"""Python and PyTorch state as typed bytes, without pickle."""
