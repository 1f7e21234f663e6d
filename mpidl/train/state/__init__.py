"""The progress of a run, and saving and resuming it."""
