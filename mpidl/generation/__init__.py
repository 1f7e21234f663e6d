"""Text generation with a paged KV cache and continuous batching."""

from mpidl.generation.engine import Engine, Finished, Request
from mpidl.generation.sampling import Sampling

__all__ = ["Engine", "Finished", "Request", "Sampling"]
