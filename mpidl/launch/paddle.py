"""Warns if the ranks of a launched Paddle script train independent copies of its model."""

from __future__ import annotations

import os
import sys
from functools import cache, wraps

from mpidl.base.log import logger
from mpidl.base.patches.paddle import INIT_PARALLEL_ENV


def watch_paddle(ranks: int) -> None:
    """Warn when the script calls Paddle's own `init_parallel_env`, as its `fleet.init` does."""
    if "paddle.distributed" not in sys.modules:  # another package of this name
        return
    initialize = INIT_PARALLEL_ENV.current()

    @wraps(initialize)
    def warn_and_initialize(*args: object, **options: object) -> object:
        if "PADDLE_TRAINERS_NUM" not in os.environ:
            _warn(ranks)
        return initialize(*args, **options)

    INIT_PARALLEL_ENV.replace_permanently(warn_and_initialize)


def warn_if_unconnected(ranks: int) -> None:
    """Warn at the end of a script that has skipped that call, because Paddle reported one rank."""
    is_connected = "PADDLE_TRAINERS_NUM" in os.environ or "mpidl.collectives" in sys.modules
    if ranks > 1 and "paddle.distributed" in sys.modules and not is_connected:
        _warn(ranks)


@cache
def _warn(ranks: int) -> None:
    logger.warning(
        f"paddle.distributed is not connected to the {ranks} ranks, so each runs an independent "
        "copy of the script\n  what to do: import fleet from mpidl, and mpidl.distributed instead "
        "of paddle.distributed (docs/reference/paddle.md)"
    )
