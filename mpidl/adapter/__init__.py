"""PyTorch modules as layers. Imported only if a model uses one."""
