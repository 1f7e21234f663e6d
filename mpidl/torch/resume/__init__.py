"""What `State` saves of a PyTorch loop, and its files."""
