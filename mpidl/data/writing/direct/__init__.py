"""Writes samples once, at their final place in a shard.

`layout` gives each value its offset, `hashed_file` writes and hashes pages, and `open_shard` joins
both. One rank fills a shard through `buffered`, and all ranks fill one through `common`.
"""
