"""Reads tables of any format as Arrow columns, and converts the columns to fields."""
