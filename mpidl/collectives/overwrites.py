"""Warns if a backward pass goes through a PyTorch tensor that a collective has overwritten.

Collectives write through raw memory, which autograd does not notice. A loop often all-reduces its
loss in place for a log. That is harmless after `backward`. Before it, a node that has saved the
loss, as a square root does, computes its gradient from the reduced value.
"""

from __future__ import annotations

import gc
import sys
from functools import cache
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from mpidl.comm.hangs.stacks import ThreadStack, at_line
from mpidl.log import logger
from mpidl.patches import private

if TYPE_CHECKING:
    from torch.autograd.graph import Node

# A search of all objects takes milliseconds, so each call site gets only one.
_searched_sites: set[tuple[object, ...]] = set()


def watch_overwritten(tensor: Tensor, what: str) -> None:
    """Prepare the warning for a tensor that the collective `what` is about to overwrite."""
    if type(tensor) is not Tensor or tensor.layout is not torch.strided:
        return
    base = private.view_base(tensor)
    owner = tensor if base is None else base
    node = owner.grad_fn
    if node is not None and torch.is_grad_enabled():
        _warn_in_backward(node, what)
        return
    if not (private.storage_use_count and private.tensor_use_count):
        return  # CPU builds before PyTorch 2.8 cannot tell what autograd has saved
    # With `no_grad` or `detach`, the program expects no gradient through the collective. It is then
    # right unless autograd has saved the memory.
    other_users = _count_users(tensor) - 1 - (base is not None)
    if not other_users or not owner.is_floating_point():
        return
    if node is None and (site := _identify_call_site()) not in _searched_sites:
        _searched_sites.add(site)
        node = _find_saved_original(owner, other_users)
    if node is not None:
        _warn_in_backward(node, what)


def _identify_call_site() -> tuple[object, ...]:
    """Return the line that calls mpidl, and the line that calls its function."""
    frame = sys._getframe(1)
    while frame.f_back and str(frame.f_globals.get("__name__")).startswith("mpidl."):
        frame = frame.f_back
    outer = frame.f_back or frame
    return frame.f_code, frame.f_lasti, outer.f_code, outer.f_lasti


def _count_users(tensor: Tensor) -> int:
    """Return the number of tensors that share the memory of `tensor`, including itself."""
    storage = tensor.untyped_storage()  # which counts too
    return int(private.storage_use_count(private.storage_handle(storage))) - 1


def _find_saved_original(detached: Tensor, other_users: int) -> Node | None:
    """Return the node of the tensor from which `detached` comes, if autograd has saved it."""
    address = private.storage_id(detached)
    for original in gc.get_objects():
        if type(original) is not Tensor or original.is_leaf or private.is_view(original):
            continue
        if private.has_storage(original) and private.storage_id(original) == address:
            # A node saves its result as a further tensor, and an input as a further reference.
            is_saved = other_users > 1 or private.tensor_use_count(original) > 1
            return original.grad_fn if is_saved else None
    return None


def _warn_in_backward(node: Node, what: str) -> None:
    line = ThreadStack(sys._getframe(1)).user_line
    node.register_prehook(lambda gradients: _warn_once(what, line))


@cache
def _warn_once(what: str, line: str) -> None:
    logger.shared_warning(
        f"backward passes through a tensor that {what} has overwritten{at_line(line)}; autograd "
        "does not record a collective, so the gradient may be wrong\n  what to do: pass "
        "tensor.detach().clone(), or call backward first; mpidl.torch.allreduce is differentiable"
    )
