"""The parts of the GPU backend: kernel launches, matmuls, CUDA graphs, host copies, self-tests."""
