"""The reference in plain PyTorch. Imported only if the model is a PyTorch module."""
