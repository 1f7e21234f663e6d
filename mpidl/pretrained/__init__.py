"""Hugging Face models: their folders, processors and modules, for training and inference.

`hub`, `folder` and `sentence` do not import PyTorch. The other modules need transformers.
"""
