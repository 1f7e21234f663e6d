"""Runs the SGD, Adam or AdamW of `configure_optimizers` as mpidl's optimizer on a ZeRO shard.

PyTorch's optimizer gets no gradients, and so allocates no state. It only holds the parameter
groups, which its schedulers change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from mpidl.base.patches.private import runs_own_hooks
from mpidl.optim import SGD, Adam, AdamW, Optimizer, ParameterGroup

_RULES: dict[type, type[Optimizer]] = {
    torch.optim.SGD: SGD,
    torch.optim.Adam: Adam,
    torch.optim.AdamW: AdamW,
}
_UNSUPPORTED = "amsgrad", "maximize", "dampening", "differentiable"


def find_sharded_rule(optimizer: torch.optim.Optimizer) -> type[Optimizer] | None:
    """Return mpidl's optimizer with the same update rule, or None. A subclass may have another."""
    rule = _RULES.get(type(optimizer))
    groups = optimizer.param_groups
    if runs_own_hooks(optimizer) or any(g.get(key) for g in groups for key in _UNSUPPORTED):
        return None
    if rule not in (Adam, AdamW):
        return rule
    rules = {AdamW if g.get("decoupled_weight_decay", rule is AdamW) else Adam for g in groups}
    return rules.pop() if len(rules) == 1 else None


def mirror_groups(
    optimizer: torch.optim.Optimizer, tensors: Mapping[str, torch.Tensor]
) -> list[ParameterGroup]:
    """Return an optimizer's current groups, for a step with the learning rate 1.

    Args:
        tensors: The optimizer's parameters by their names in the model.
    """
    names = {id(tensor): name for name, tensor in tensors.items()}
    groups = []
    for group in optimizer.param_groups:
        options: dict[str, Any] = {"weight_decay": float(group["weight_decay"])}
        if isinstance(optimizer, torch.optim.SGD):
            options |= {"momentum": float(group["momentum"]), "nesterov": group["nesterov"]}
        else:
            beta1, beta2 = map(float, group["betas"])
            options |= {"beta1": beta1, "beta2": beta2, "eps": float(group["eps"])}
        members = frozenset(names[id(tensor)] for tensor in group["params"])
        groups.append(ParameterGroup(members, float(group["lr"]), options))
    return groups
