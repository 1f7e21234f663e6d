"""The backend operations by family, implemented on top of the kernel table."""
