"""Fixes PyTorch's random numbers per sample, so that they do not depend on the batch split.

A run draws its random numbers per micro-batch, which one pass over the whole batch cannot repeat.
Here each number is a hash of the step, the line of code that draws it, its sample and its position
in the sample. Passes over batches of two sizes show which axis of a draw indexes the samples.
"""

from __future__ import annotations

import sys
import zlib
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from types import FrameType
from typing import Any

import numpy as np
import torch

from mpidl import step
from mpidl.base.patches import private
from mpidl.base.usercode.generators import host_fingerprints
from mpidl.check.causes import Randomness
from mpidl.data.custom.seeding import is_reading, mix_seed

DROPOUT_ARGUMENTS = ("dropout_p", "dropout")  # of fused attention and recurrent kernels
# An axis indexes the samples, has the same size for any batch, or varies, like a number of atoms.
# Numbers are constant along a varying axis, because its positions cannot be traced to samples.
SAMPLE_AXIS, FIXED_AXIS, VARYING_AXIS = "sfv"
LEVELS = 1 << 23  # of a uniform number; float32 represents their midpoints exactly

Draws = Sequence[tuple[int, Sequence[int]]]  # the batch size and the shape of each draw at a site


class FixedRandomness(private.TorchDispatchMode):  # type: ignore[misc]
    """A context manager that replaces PyTorch's random numbers by fixed numbers per sample.

    The dropout of fused kernels is disabled. Datasets keep their own seeded random numbers.

    Args:
        axes: The kinds of the axes of each draw, from `Randomness`. Other draws are constant.
        locate: Returns the step and the samples of the running pass.
    """

    def __init__(
        self,
        axes: Mapping[str, str] | None = None,
        locate: Callable[[], step.StepContext] = step.current,
    ) -> None:
        super().__init__()
        self._axes = axes or {}
        self._locate = locate
        self._draws: dict[str, list[tuple[int, Sequence[int]]]] = defaultdict(list)
        self._has_dropout = False
        self._unsupported: set[str] = set()
        self._fingerprints = host_fingerprints()

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if torch.Tag.nondeterministic_seeded not in getattr(func, "tags", ()) or is_reading():
            return func(*args, **kwargs)
        name = func.overloadpacket.__name__.removesuffix("_").removesuffix("_like")
        declared = [argument.name for argument in private.operator_schema(func).arguments]
        given = dict(zip(declared, args, strict=False)) | dict(kwargs)
        for rate in ("p",) if name == "native_dropout" else DROPOUT_ARGUMENTS:
            if rate in declared:
                self._has_dropout |= bool(given.get(rate))
                return func(**given | {rate: 0.0})
        result = func(*args, **kwargs)
        if given.get("training") is False:
            return result
        if name not in _TRANSFORMS:
            self._unsupported.add(f"torch.{name}")
            return result
        if func.overloadpacket is torch.ops.aten.bernoulli:
            given.setdefault("p", given["self"])
        uniform = self._uniform(f"torch.{name} in {_call_site()}, {result.dim()}-D", result)
        return result.copy_(_TRANSFORMS[name](uniform, given))

    def _uniform(self, site: str, result: Any) -> Any:
        """Return numbers in (0, 1) that broadcast to `result`: a sum of hashes, one per axis."""
        position = self._locate()
        self._draws[site].append((len(position.samples), tuple(result.shape)))
        key = mix_seed(zlib.crc32(site.encode()), position.step)
        total = torch.tensor(key % LEVELS, dtype=torch.int32, device=result.device)
        for axis, size in enumerate(result.shape):
            kind = self._axes[site][axis] if site in self._axes else VARYING_AXIS
            if kind == FIXED_AXIS or (kind == SAMPLE_AXIS and size == len(position.samples)):
                indices: Any = np.asarray(range(size) if kind == FIXED_AXIS else position.samples)
                hashes: Any = mix_seed(mix_seed(key, axis), indices.astype(np.uint64))
                column = total.new_tensor((hashes % LEVELS).astype(np.int32))
                total = total + column.view(size, *[1] * (result.dim() - axis - 1))
        return ((total % LEVELS).float() + 0.5) / LEVELS

    def summarize(self) -> Randomness:
        """Return the random numbers that were drawn since this object was created."""
        axes = {site: _classify_axes(draws) for site, draws in self._draws.items()}
        masks = [site for site in axes if site.startswith(("torch.rand ", "torch.uniform "))]
        changed = sorted(dict(host_fingerprints().items() - self._fingerprints.items()))
        return Randomness(
            replaceable=self._has_dropout or bool(axes),
            others=(*sorted(self._unsupported), *changed),
            axes=axes,
            constant=tuple(site for site in masks if _is_constant(axes[site], self._draws[site])),
        )


def _call_site() -> str:
    """Return the function and line of the user's code that is drawing random numbers."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package != "torch" and not frame.f_code.co_name.startswith("__torch_"):
            # The job and the reference call a module of torch.nn from different lines of mpidl.
            is_user = package != "mpidl"
            return f"{frame.f_code.co_name}, line {frame.f_lineno}" if is_user else "torch.nn"
        frame = frame.f_back
    return "torch.nn"


def _classify_axes(draws: Draws) -> str:
    """Return the kind of each axis of a site's draws. One batch size alone decides nothing."""
    batch_sizes, kinds = {samples for samples, _ in draws}, ""
    for axis in range(len(draws[0][1])):
        sizes = {n: frozenset(shape[axis] for m, shape in draws if m == n) for n in batch_sizes}
        if len(sizes) > 1 and all(sizes[n] == {n} for n in sizes):
            kinds += SAMPLE_AXIS
        else:
            kinds += FIXED_AXIS if len(sizes) > 1 == len(set(sizes.values())) else VARYING_AXIS
    return kinds


def _is_constant(kinds: str, draws: Draws) -> bool:
    """Return whether all rows of a draw get the same single number."""
    sizes = [size for _, shape in draws for size in zip(kinds, shape, strict=True)]
    return VARYING_AXIS in kinds and all(kind == VARYING_AXIS or n == 1 for kind, n in sizes)


def _bernoulli(uniform: Any, given: Mapping[str, Any]) -> Any:
    # A mask of a single number could drop a whole activation.
    return uniform < given.get("p", 0.5) if uniform.dim() else torch.ones_like(uniform)


def _normal(uniform: Any, given: Mapping[str, Any]) -> Any:
    return given.get("mean", 0.0) + given.get("std", 1.0) * torch.special.ndtri(uniform)


def _uniform(uniform: Any, given: Mapping[str, Any]) -> Any:
    low = given.get("from", 0.0)
    return low + uniform * (given.get("to", 1.0) - low)


def _integer(uniform: Any, given: Mapping[str, Any]) -> Any:
    low = given.get("low", 0)
    return low + (uniform.double() * (given["high"] - low)).long()


# The inverse distribution function of each operation. A permutation may pair the samples of a
# micro-batch, which no other split can repeat, so it is the identity.
_TRANSFORMS: dict[str, Callable[[Any, Mapping[str, Any]], Any]] = {
    "bernoulli": _bernoulli,
    "rand": _uniform,
    "uniform": _uniform,
    "randn": _normal,
    "normal": _normal,
    "randint": _integer,
    "exponential": lambda uniform, given: -uniform.log() / given.get("lambd", 1.0),
    "randperm": lambda uniform, given: torch.arange(given["n"]),
}
