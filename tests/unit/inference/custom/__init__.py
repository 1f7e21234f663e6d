"""Commands on runs with custom steps and datasets."""
