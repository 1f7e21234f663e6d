"""Training with the `training_step` of a PyTorch module."""
