"""`make test-gpu`: jobs that run the product on a GPU, and are compared with the CPU."""
