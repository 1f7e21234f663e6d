"""ZeRO stage 3 for PyTorch modules: parameters are gathered when an operation reads them."""
