"""Matmuls (cuBLASLt, with cuBLAS as the fallback) and reductions on a GPU."""
