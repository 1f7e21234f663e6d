"""Model parallelism: tensor, pipeline, sequence and expert parallelism.

Concepts and the modules that own them:

* Splitting a transformers decoder; its ranks: `pretrained`; `mpidl/inference/pretrained_group.py`.
"""
