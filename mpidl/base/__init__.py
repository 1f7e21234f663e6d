"""Foundations that know nothing of ranks or models: files, messages, user code and patches."""
