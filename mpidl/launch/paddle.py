"""Reports if the ranks of a launched Paddle script would train independent copies of its model."""

from __future__ import annotations

import os
import sys
from functools import wraps

from mpidl.base.log import logger
from mpidl.base.patches.paddle import INIT_PARALLEL_ENV
from mpidl.errors import ConfigError

_UNCONNECTED = (
    "paddle.distributed is not connected to the {} ranks, so each runs an independent copy of the "
    "script"
)
_REMEDY = (
    "import fleet from mpidl, and mpidl.distributed instead of paddle.distributed "
    "(docs/reference/paddle.md); or start one rank"
)


def watch_paddle(ranks: int) -> None:
    """Raise when the script calls Paddle's own `init_parallel_env`, as its `fleet.init` does."""
    if "paddle.distributed" not in sys.modules:  # another package of this name
        return
    initialize = INIT_PARALLEL_ENV.current()

    @wraps(initialize)
    def check_and_initialize(*args: object, **options: object) -> object:
        if "PADDLE_TRAINERS_NUM" not in os.environ:
            raise ConfigError(_UNCONNECTED.format(ranks), where="init_parallel_env", remedy=_REMEDY)
        return initialize(*args, **options)

    INIT_PARALLEL_ENV.replace_permanently(check_and_initialize)


def warn_if_unconnected(ranks: int) -> None:
    """Warn at the end of a script that has skipped that call, because Paddle reported one rank."""
    is_connected = "PADDLE_TRAINERS_NUM" in os.environ or "mpidl.collectives" in sys.modules
    if ranks > 1 and "paddle.distributed" in sys.modules and not is_connected:
        logger.warning(f"{_UNCONNECTED.format(ranks)}\n  what to do: {_REMEDY}")
