"""Plans `mpidl shard`, `index` and `look`: opens files, cuts windows, and splits the samples."""
