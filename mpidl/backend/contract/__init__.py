"""The backend operations, grouped by family and implemented with the kernels of the kernel table."""
