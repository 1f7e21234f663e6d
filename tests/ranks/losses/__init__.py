"""Tests of custom losses on several ranks."""
