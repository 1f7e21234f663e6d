"""Descriptions of datasets: manifest, fields, units, statistics and reading plans."""
