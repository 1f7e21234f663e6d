"""Infers the types of table columns, and encodes the columns as fields."""
