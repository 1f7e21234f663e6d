"""`ShardWriter` (`shard_writer`), which writes a dataset whose length is not known in advance.

An HDF5 dataset is contiguous only if its length is known, so a sample passes three stages:

1. Appended: it is in the journal of one rank (`spool`, `journal`). A sample that several ranks
   hold is first streamed to one of them (`parts`, `stripes`).
2. Committed: the journals are synced, and a record lists their lengths (`records`).
3. Published: the journals have become immutable shards, which the manifest lists (`store` on all
   ranks, `ledger` on rank 0).

Large commits skip the journal (`choice`, `direct`). docs/design/data.md has the commit protocol.
"""
