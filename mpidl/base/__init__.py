"""Helpers without ranks or models: files, locks, messages, user code, patches of PyTorch."""
