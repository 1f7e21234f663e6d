"""Inference with trained models: prediction, quantization and export.

Concepts and the modules that own them:

* The resumable chunk loop of batch jobs: `jobs/sharded.py`.
"""
