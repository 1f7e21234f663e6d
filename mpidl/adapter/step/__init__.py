"""PyTorch modules that define their own `training_step`."""
