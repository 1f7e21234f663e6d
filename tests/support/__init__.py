"""Fixtures, data and checks that several test modules share."""
