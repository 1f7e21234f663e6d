"""Tests of `mpidl check` on several ranks."""
