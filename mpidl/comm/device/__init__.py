"""GPU communication through NCCL or GPU-aware MPI. Imported only when device arrays are sent."""
