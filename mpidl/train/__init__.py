"""The training loop (`trainer`), the training step (`step`), and the components they use."""
