"""The three parts of a `TrainingStep`: update, executor and passes; see `engine.py`."""
