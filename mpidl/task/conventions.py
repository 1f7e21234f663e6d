"""The stored choices by which a run keeps the meaning of a user's module and loss."""

from __future__ import annotations

from typing import Literal

import msgspec

TargetScaling = Literal["standardized", "network", "none"]


class Conventions(msgspec.Struct, frozen=True):
    """How a run treats a user's module and loss. A new run chooses this, and then keeps it.

    Attributes:
        target_scaling: For a regression. "standardized" follows `task.normalize`. With "network",
            only the network's outputs are standardized, and the loss gets them and the targets in
            the data's units. With "none", the targets stay as they are stored.
        returns_probabilities: Whether the model returns probabilities in place of logits.
        has_tested_prediction: Whether the loss has shown that, of several outputs which fit the
            label, the first predicts it.
        skips_idle_outputs: Whether the parameters of an output that the loss ignores get no
            gradient, instead of zeros.
        seeded_generators: The module's own generators that are seeded for each micro-batch.
        eval_parts: The submodules that stay in eval mode during training.
    """

    target_scaling: TargetScaling = "standardized"
    returns_probabilities: bool = False
    has_tested_prediction: bool = False
    skips_idle_outputs: bool = False
    seeded_generators: tuple[str, ...] = ()
    eval_parts: tuple[str, ...] = ()


USUAL_CONVENTIONS = Conventions()
