"""Descriptions of datasets: manifest, fields, units, statistics, and how raw files are parsed."""
