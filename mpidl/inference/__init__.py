"""Uses a trained model: `predict`, `evaluate`, derivatives, quantization, export to C or ONNX.

Concepts and the modules that own them:

* The resumable chunk loop of batch jobs: `jobs/sharded.py`.
"""
