"""Suggests the settings that a call of `fit` omits, as release 0.7.0 did."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.compat.differences import FIT_AXES, FIT_ONE_HOT
from mpidl.config import Config
from mpidl.config.defaults import warn_of_difference
from mpidl.config.suggest import Facts
from mpidl.config.suggest.collect import DataWish
from mpidl.errors import MpidlError
from mpidl.log import logger, route_messages
from mpidl.modeling.build import rebuild_for_data
from mpidl.modeling.inputs import choose_task
from mpidl.usercode.code import is_code

Tree = dict[str, Any]


def choose_by_axis_names(
    wish: DataWish,
    inspect: Callable[[DataWish], Facts],
    complete: Callable[[Facts], Tree],
    build: Callable[[Tree], Config],
) -> Tree:
    """Return the settings of a run. Since 0.7.0 they follow the names of the dataset's axes.

    If these names change the layout or the task, the program may have been written for 0.6.0. It
    gets that release's settings if it asks for them, or if its module works only with them.

    Args:
        inspect: Returns the facts about the training data.
        complete: Returns all settings for these facts.
    """
    unnamed = replace(wish, uses_axis_names=False)
    if FIT_AXES.is_restored:
        with suppress(MpidlError):  # no program of 0.6.0 can have used these data
            return complete(inspect(unnamed))
    facts = inspect(wish)
    tree = complete(facts)
    if not any(facts.manifest.fields[name].axis_names for name in (*facts.features, *facts.labels)):
        return tree
    try:
        earlier = complete(inspect(unnamed))
    except MpidlError:
        return tree
    has_new_layout = tree["data"].get("layout") != earlier["data"].get("layout")
    has_new_task = tree["task"]["name"] != earlier["task"]["name"]
    if not (has_new_layout or has_new_task):
        return tree
    config = build(tree)
    if is_code(config.model.name) and not accepts_data(config, facts):
        if accepts_data(build(earlier), facts):
            logger.info(
                "the module does not accept the layout of the axis names, so it is not used"
            )
            return earlier
        return tree  # the run reports the error
    warn_of_difference(config, FIT_ONE_HOT if has_new_task else FIT_AXES, "mpidl.fit")
    return tree


def accepts_data(config: Config, facts: Facts) -> bool:
    """Return whether the model passes its dry run, and its outputs have the targets' shape."""
    with suppress(MpidlError), route_messages(None):
        rebuild_for_data(config, choose_task(facts.manifest, config), NumpyOps())
        return True
    return False
