"""The backend operations, grouped by topic. They call the kernels of `mpidl.backend.table`."""
