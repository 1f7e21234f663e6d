"""Text generation with a paged KV cache and continuous batching.

Concepts and the modules that own them:

* Scheduling generation; transformers decoders in it: `engine.py`; `paged_engine.py`.
"""

from mpidl.generation.engine import Engine, Finished, Request
from mpidl.generation.sampling import Sampling

__all__ = ["Engine", "Finished", "Request", "Sampling"]
