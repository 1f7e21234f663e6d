"""Matmuls on a GPU: cuBLASLt, with cuBLAS as the fallback."""
