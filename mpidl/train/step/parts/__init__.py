"""The three parts of a `TrainingStep`: passes, update and results; see `engine.py`."""
