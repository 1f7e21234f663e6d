"""Draws a test case from a seed: a module, its data, and how a run or a loop trains it."""

import random
from dataclasses import dataclass, fields

import numpy as np
import torch

from tests.ranks.differential import modules
from tests.ranks.differential.own_losses import LOSS_SEEDS, draw_loss_case

# (samples, global batch): even parts, uneven parts, and last batches smaller than the job
SIZES = ((24, 12), (24, 12), (20, 10), (29, 12), (26, 12), (25, 12))
BRANCH_EVERY = 15  # seeds, of which one has a branch with batch norm
INTERFACE_SEEDS = 10_000  # from here on, cases also draw gains and interfaces
RANK_DEPENDENT_WEIGHT = 0.15  # relative to any other block


class Printed:
    """A dataclass whose defaults are the plainest choices, and are omitted when it is printed."""

    def __str__(self):
        values = {field.name: (getattr(self, field.name), field.default) for field in fields(self)}
        chosen = [f"{name}={value!r}" for name, (value, usual) in values.items() if value != usual]
        return f"{type(self).__name__}({', '.join(chosen)})"


@dataclass(frozen=True)
class Recipe(Printed):
    """One case."""

    seed: int
    kind: str  # "run" or "loop"
    blocks: tuple
    calls: tuple
    samples: int = 24
    batch: int = 12
    double: bool = False
    shuffle: bool = False
    optimizer: str = "sgd"
    weight_decay: float = 0.0
    gradients: str = "untouched"  # what happens to them between backward and the step
    freezing: str = "none"
    evaluates: bool = False
    overlap: str = "off"
    resume_at: int = 0  # a step of a run, an epoch of a loop; 0: uninterrupted
    zero: int = 0  # runs only
    micro_batches: int = 0  # runs only; 0: one for each rank
    loss: str = "mse"  # runs only; or a name in `losses`
    interface: tuple = ()  # runs only; of `modules.INTERFACES` and `modules.CONTAINERS`
    step: str = "plain"  # loops only
    extras: tuple = ()  # loops only

    def has(self, blocks):
        return any(name in blocks for name in self.blocks)

    def meets_a_limit(self, ranks):
        """Return whether the manual says that this case cannot equal one process."""
        if ranks > 1 and self.has(modules.RANK_DEPENDENT):
            return True
        if ranks > 1 and self.step == "penalty" and self.has(["forces with batch norm"]):
            return True  # PyTorch's third derivative of batch norm is not the true one
        # Its vectors have converged in the trial, so a rank without samples skips their update.
        has_empty_rank = 0 < self.samples % self.batch < ranks
        if self.kind == "run" and has_empty_rank and self.has(["spectral norm"]):
            return True
        accumulates = self.micro_batches > ranks
        return accumulates and self.has(modules.BLOCKS.keys() - modules.STATELESS.keys())

    def module_options(self):
        blocks, calls = list(self.blocks), list(self.calls)
        options = {"blocks": blocks, "calls": calls, "seed": self.seed, "double": self.double}
        return options | ({"interface": list(self.interface)} if self.interface else {})


def make_data(samples):
    """Return float32 inputs and targets."""
    x = np.random.default_rng(samples).normal(size=(samples, modules.INPUTS)).astype(np.float32)
    x = torch.from_numpy(x)
    return x, torch.stack([(2 * x[:, 0]).sin() + x[:, 2], x[:, 1] * x[:, 2] + 0.5], 1)


def make_fields(samples, steps=5):
    """Return the inputs of `modules.FieldNet`. The sites are sorted."""
    rng = np.random.default_rng(samples)
    fields = {
        "series": rng.normal(size=(samples, steps, 2)).astype(np.float32),
        "lengths": rng.integers(2, steps + 1, samples),
        "site": 1 + np.arange(samples) * modules.ROWS // samples,
        "year": 2000 + rng.integers(0, modules.ROWS, samples),
        "gain": rng.uniform(0.5, 1, samples).astype(np.float32),
    }
    return {"x": make_data(samples)[0]} | {n: torch.from_numpy(a) for n, a in fields.items()}


def draw(seed):
    """Return the recipe of a seed. Only combinations that plain PyTorch rejects are redrawn."""
    if seed >= LOSS_SEEDS:
        return draw_loss_case(seed)
    rng = random.Random(seed)
    while True:
        common = _draw_common(rng)
        # A rejected loop may leave a step announced, which would fail all later loops of the job.
        is_gain_loop = seed >= INTERFACE_SEEDS and seed % 2
        if seed % BRANCH_EVERY == BRANCH_EVERY - 1 and not is_gain_loop:
            common["blocks"] = (*common["blocks"][1:], rng.choice(list(modules.NORM_BRANCHES)))
        if seed >= INTERFACE_SEEDS and (seed % 2 or rng.random() < 0.3):
            common["blocks"] = (rng.choice(list(modules.GAINS)), *common["blocks"][1:])
        specific = _draw_loop(rng) if seed % 2 else _draw_run(rng, common["blocks"])
        if seed >= INTERFACE_SEEDS and specific["kind"] == "run":
            specific |= _draw_interface(rng)
        recipe = Recipe(seed, **common, **specific)
        # After frozen layers, the backward pass of batch norm has no sum that the ranks could mix.
        is_unseen = recipe.has(["discarded batch norm"]) and recipe.freezing != Recipe.freezing
        if _runs_in_pytorch(recipe) and not is_unseen:
            return recipe


def pick(rng, usual, *others, chance=0.5):
    return rng.choice(others) if rng.random() < chance else usual


def _draw_common(rng):
    names = [name for name in modules.BLOCKS if name not in modules.NORM_BRANCHES | modules.GAINS]
    weights = [RANK_DEPENDENT_WEIGHT if name in modules.RANK_DEPENDENT else 1 for name in names]
    blocks = tuple(rng.choices(names, weights, k=rng.randint(1, 4)))
    samples, batch = rng.choice(SIZES)
    return {
        "blocks": blocks,
        "calls": tuple(pick(rng, *modules.CALLS, chance=0.35) for _ in blocks),
        "samples": samples,
        "batch": batch,
        "double": rng.random() < 0.15,
        "shuffle": rng.random() < 0.5,
        "optimizer": pick(rng, "sgd", "adam", "adamw"),
        "weight_decay": pick(rng, 0.0, 0.1),
        "evaluates": rng.random() < 0.25,
        "overlap": pick(rng, "off", "thread", "layers"),
    }


def _draw_run(rng, blocks):
    # Gradient accumulation changes what a stateful module computes, so most users avoid it there.
    is_stateless = all(name in modules.STATELESS for name in blocks)
    return {
        "kind": "run",
        "gradients": pick(rng, "untouched", "clip norm", chance=0.3),
        "freezing": pick(rng, "none", "always", chance=0.15),
        "resume_at": pick(rng, 0, 1, 2, 3, chance=0.4),
        "zero": pick(rng, 0, 1, 2, 3),
        "micro_batches": pick(rng, 0, 4, 8, chance=0.6 if is_stateless else 0.03),
        "loss": pick(rng, "mse", "Masked", "Pair", "Learned", chance=0.3),
    }


def _draw_interface(rng):
    inputs = tuple(rng.sample(modules.INTERFACES, rng.randint(1, 3)))
    if rng.random() < 0.5:
        return {"interface": inputs}
    return {"interface": (*inputs, rng.choice(list(modules.CONTAINERS))), "loss": "Likelihood"}


def _draw_loop(rng):
    edits = "clip norm", "clip value", "replace", "add decay"
    steps = "accumulate", "two losses", "closure", "scaler", "overflow", "discard", "penalty"
    extras = "scheduler", "two optimizers", "keep zeros", "step hook", "regularizer", "update_bn"
    return {
        "kind": "loop",
        "gradients": pick(rng, "untouched", *edits),
        "freezing": pick(rng, "none", "unfreeze", "freeze", "add group", chance=0.4),
        "resume_at": pick(rng, 0, 1, 2, chance=0.4),
        "step": pick(rng, "plain", *steps, chance=0.7),
        "extras": tuple(name for name in extras if rng.random() < 0.15),
    }


def _runs_in_pytorch(recipe):
    is_dense_only = recipe.optimizer != "sgd" or recipe.weight_decay
    is_dense_only = is_dense_only or recipe.gradients != "untouched" or recipe.step == "penalty"
    is_real_only = recipe.step in ("scaler", "overflow") or recipe.gradients == "clip value"
    is_reentrant = any("reentrant" in call for call in recipe.calls)
    pairs = zip(recipe.blocks, recipe.calls, strict=True)
    return not (
        (recipe.has(["sparse"]) and is_dense_only)
        or (recipe.has(["complex"]) and is_real_only)
        or (
            recipe.has(modules.NORMS | modules.NORM_BRANCHES) and recipe.samples % recipe.batch == 1
        )
        or (recipe.step == "penalty" and is_reentrant)
        or any(block in ("lazy", "embedding max_norm") and call != "once" for block, call in pairs)
    )
