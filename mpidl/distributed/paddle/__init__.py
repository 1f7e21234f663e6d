"""Data parallelism for PaddlePaddle's dynamic graphs; see docs/reference/paddle.md.

`spelling`, `calls` and `tasks` give the collectives Paddle's arguments. The other submodules import
Paddle, and are loaded only in programs that have imported it.
"""

import sys


def is_paddle_imported() -> bool:
    return hasattr(sys.modules.get("paddle"), "DataParallel")


def is_paddle_object(value: object) -> bool:
    """Return whether the class of `value`, or one of its bases, belongs to Paddle."""
    return any(base.__module__.partition(".")[0] == "paddle" for base in type(value).__mro__)


def has_bool_dtype(tensor: object) -> bool:
    """Return whether a tensor of any framework is boolean."""
    return str(getattr(tensor, "dtype", "")).endswith("bool")
