"""The reader of records for `shard`, `predict`, `generate` and `evaluate`.

The importers read whole columns, and reject a file that has one bad row. This reader parses each
record alone, so that a job can name a bad record and continue after it. Start with `files`.
"""
