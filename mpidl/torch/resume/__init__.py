"""The contents and the file format of the checkpoints that `State` writes for a PyTorch loop."""
