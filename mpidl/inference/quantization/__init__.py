"""Post-training quantization to int8 or 16-bit floats, pruning, and layer fusion."""
