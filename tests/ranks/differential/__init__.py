"""Generated modules and loops under mpidl, compared with plain PyTorch in one process."""
