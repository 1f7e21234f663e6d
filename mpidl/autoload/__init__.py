"""The names of `mpidl_autoload`, PyTorch's entry point, under the path that mpidl 0.4.0 used."""

from mpidl_autoload import BACKEND, originals, register

__all__ = ["BACKEND", "originals", "register"]
