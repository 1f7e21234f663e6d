"""The state of a sampler besides its generators, and evidence that a restored order is right."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset

from mpidl.adapter.snapshot.inplace import restore_into
from mpidl.base.accelerator.checksums import HostChecksums, dense_tensor
from mpidl.base.patches import private
from mpidl.base.usercode import inspection
from mpidl.base.usercode.inspection import is_a
from mpidl.torch.resume.sources import pack_state, unpack_state

MAX_DEPTH = 5  # of samplers within samplers, and of containers of indices
MAX_TABLE = 1 << 22  # elements; a larger array with several axes holds samples
PackedAttributes = dict[str, Tensor | None]  # None for an attribute that does not exist yet


class OrderChecks(deque[bool | None]):
    """Whether each restored loader and replayed epoch has its former order; None if unknown.

    Attributes:
        are_judged: Whether `State` or a callback reads them, and stops all ranks together.
    """

    are_judged = False


order_checks = OrderChecks(maxlen=64)


def batch_checksums(batch: object) -> list[bytes]:
    """Return a checksum of each CPU tensor of a batch."""
    tensors = map(dense_tensor, private.tree_leaves(batch))
    return [HostChecksums().of_tensor(t)[:8] for t in tensors if t is not None and t.is_cpu]


def _is_numeric(value: Any, depth: int = 0) -> bool:
    """Return whether a value is a number or an array, or begins like a container of them."""
    if type(value) in (np.ndarray, Tensor):
        return len(value.shape) <= 1 or math.prod(value.shape) <= MAX_TABLE
    if inspection.container_base(value) is None:
        return type(value) in inspection.ATOMS or is_a(value, np.generic)
    _, first = next(inspection.items_of(value), (0, None))
    return depth < MAX_DEPTH and _is_numeric(first, depth + 1)


def _is_sampler(value: object) -> bool:
    kind = type(value)
    if is_a(value, Dataset):  # Lightning distributes a sampler by wrapping it in one
        return "Sampler" in kind.__name__
    is_iterable = hasattr(kind, "__iter__") and not hasattr(kind, "__getitem__")
    return inspection.is_open(value) and (is_iterable or is_a(value, torch.utils.data.Sampler))


class SamplerAttributes:
    """Saves the attributes of custom samplers that have changed since the loader was first used.

    Examples are an index array that is shuffled in place, and a counter of epochs.

    Each numeric attribute, such as "sampler.indices", is in one of three states:

    * Unchanged: equal to its copy in `_initial`. It is not saved, so a restarted script's own value
      applies.
    * Changed: `changes` returns it, and `restore` writes it back in place.
    * Absent: it did not exist at the saved moment, but was created later. It is saved as None, and
      `restore` deletes it.

    `_initial` is never updated, so each result of `changes` is complete without earlier results.

    Args:
        roots: The samplers of a loader, by name.
        dataset: The loader's dataset, which a sampler may refer to.
    """

    def __init__(self, roots: Mapping[str, object], dataset: object) -> None:
        self._roots = roots
        self._dataset = dataset
        self._initial = self.pack()

    def _samplers(self) -> Iterator[tuple[str, object]]:
        seen = {id(self._dataset)}
        queue = deque(self._roots.items())
        while queue:
            path, value = queue.popleft()
            is_list = type(value) in (list, tuple, dict) and not _is_numeric(value)
            is_list = is_list and _is_sampler(next(inspection.items_of(value))[1])
            if id(value) in seen or path.count(".") > MAX_DEPTH:
                continue
            if is_list or _is_sampler(value):
                seen.add(id(value))
                queue += [(f"{path}.{k}", v) for k, v in inspection.ObjectView(value).items()]
                if not (is_list or type(value).__module__.startswith(("torch.", "mpidl."))):
                    yield path, value

    def pack(self) -> PackedAttributes:
        """Return a copy of all numeric attributes."""
        packed = {
            f"{path}.{name}": pack_state(lambda: value)  # noqa: B023 (it is called at once)
            for path, sampler in self._samplers()
            for name, value in inspection.attributes_of(sampler).items()
            if value is not self._dataset and _is_numeric(value)
        }
        return {path: value for path, value in packed.items() if value is not None}

    def changes(self, earlier: PackedAttributes | None = None) -> PackedAttributes:
        """Return the attributes that have changed: as they are now, or in a result of `pack`."""
        now = self.pack()
        chosen = now if earlier is None else earlier
        paths = {*_differing(now, self._initial), *_differing(chosen, self._initial)}
        return {path: chosen.get(path) for path in sorted(paths)}

    def restore(self, saved: PackedAttributes) -> None:
        """Restore the result of `pack` or `changes`. Lists and arrays keep their identity."""
        samplers = dict(self._samplers())
        for path in _differing(saved, self.pack()) if saved else ():
            owner, _, name = path.rpartition(".")
            if owner in samplers:
                view = inspection.ObjectView(samplers[owner])
                packed: Any = saved[path]
                if packed is None:
                    view.remove(name)
                else:
                    view.assign(name, restore_into(view.get(name), unpack_state(packed)))


def _differing(first: PackedAttributes, second: PackedAttributes) -> list[str]:
    return [
        path
        for path, value in first.items()
        if value is None or (other := second.get(path)) is None or not value.cpu().equal(other)
    ]
