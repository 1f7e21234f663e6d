"""Hugging Face models: their folders, processors and modules, for training and inference.

`hub`, `folder` and `sentence` do not import PyTorch. The other modules need transformers.

Concepts and the modules that own them:

* Limits on the length of text: `limits.py`.
* A record as tokens or pixels; chat templates: `processor.py`.
"""
