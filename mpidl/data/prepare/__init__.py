"""Creates datasets by sharding or by indexing files in place, and inspects raw data."""
