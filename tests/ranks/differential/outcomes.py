"""Runs a recipe on all ranks and classifies how it compares with plain PyTorch."""

import io
import traceback
import warnings
from contextlib import redirect_stderr
from dataclasses import dataclass

import torch

from mpidl.adapter.batch_norm import warn_once
from mpidl.errors import MpidlError
from tests.ranks.differential import loops, own_losses, runs
from tests.ranks.differential.recipes import Recipe

TOLERANCE = 1e-5  # relative to the largest element of a tensor
SMALLEST_SCALE = 0.1  # for tensors whose elements cancel to almost zero
# These may get a warning: mpidl cannot know that a norm stays frozen.
SUSPECTED = ("frozen batch norm",)
VERDICTS = ("equal", "warned", "rejected", "crashed", "silently different")


@dataclass(frozen=True)
class Outcome:
    """The worst verdict of any rank, and the largest relative error with its explanation."""

    recipe: Recipe
    ranks: int
    verdict: str
    error: float
    detail: str

    @property
    def is_acceptable(self):
        """Whether the case is equal, or meets a documented limit and is not silent about it."""
        if self.verdict == "warned" and self.error <= TOLERANCE and self.recipe.has(SUSPECTED):
            return True
        is_reported = self.verdict in ("warned", "rejected")
        return self.verdict == "equal" or (is_reported and self.recipe.meets_a_limit(self.ranks))

    def __str__(self):
        return f"{self.verdict} on {self.ranks} rank(s): {self.recipe}\n    {self.detail}"


def run_case(recipe, context, folder):
    """Train a recipe with mpidl and with plain PyTorch, and compare the results. Collective."""
    messages = io.StringIO()
    warn_once.cache_clear()
    train = {"run": runs, "loop": loops, "own loss": own_losses}[recipe.kind].train
    verdict, error, detail = "equal", 0.0, ""
    try:
        with redirect_stderr(messages), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch's own, which the reference gets too
            results = train(recipe, context, folder, lambda text: print(text, file=messages))
        error, detail = largest_error(*results)
        verdict = "equal" if error <= TOLERANCE else "silently different"
    except MpidlError as failure:
        verdict, detail = "rejected", str(failure)
    except Exception:
        verdict, detail = "crashed", traceback.format_exc(limit=-6)
    local = verdict, error, detail, warnings_in(messages.getvalue())
    reports = context.allgather_object(local, tuple[str, float, str, list[str]])
    verdict, error, detail, _ = max(reports, key=lambda row: (VERDICTS.index(row[0]), row[1]))
    warned = [line for *_, lines in reports for line in lines]
    if warned and verdict in ("equal", "silently different"):
        verdict, detail = "warned", f"{warned[0]}; {detail}"
    return Outcome(recipe, context.size, verdict, error, detail)


def warnings_in(text):
    """Return the warnings, and the notes that the number of micro-batches changes the result."""
    costs = "gathers the whole", "through host memory", "is faster"  # of memory and time only
    lines = [line for line in text.splitlines() if not any(cost in line for cost in costs)]
    return [line for line in lines if "warning:" in line or "micro_batches" in line]


def largest_error(actual, expected):
    if actual.keys() != expected.keys():
        return 1.0, f"the names differ: {sorted(actual.keys() ^ expected.keys())}"
    errors = [(0.0, "")]
    for name, reference in expected.items():
        tensor = actual[name]
        if (tensor.dtype, tensor.shape) != (reference.dtype, reference.shape):
            return 1.0, f"{name} is {tensor.dtype} {tensor.shape}, expected {reference.dtype}"
        tensor, reference = tensor.to(torch.complex128), reference.to(torch.complex128)
        scale = reference.abs().max().clamp(min=SMALLEST_SCALE)
        error = float(((tensor - reference).abs().max() / scale).nan_to_num(1.0, 1.0))
        errors.append((error, f"{name} differs by {error:.1e}"))
    return max(errors)
