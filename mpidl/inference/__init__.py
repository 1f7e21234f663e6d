"""Inference with trained models: prediction, quantization and export."""
