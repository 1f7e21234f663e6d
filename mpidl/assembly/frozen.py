"""Loads a checkpoint into a module whose frozen parameters are outside the flat buffers.

The checkpoint and the model may disagree about which parameters are external: sharded inference
treats all of them so, and a resumed run may have moved them into the flat state buffer. Tensors are
therefore located and copied by name.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from mpidl import checkpoint as ckpt
from mpidl.base.usercode.construction import constructing
from mpidl.base.usercode.module_call import ModuleCall
from mpidl.checkpoint.file.format import EXTERNAL
from mpidl.checkpoint.snapshot.pieces import ArrayPiece
from mpidl.checkpoint.snapshot.run_arrays import stored_state_layout
from mpidl.errors import CheckpointError, ConfigError, ShapeError
from mpidl.models.custom import as_stored
from mpidl.nn import Model


@contextmanager
def as_saved(meta: ckpt.Meta) -> Iterator[None]:
    """Return a context in which a module is built as it was for a checkpoint, to load it."""
    seed = meta.config.get("train", {}).get("seed", 0)
    if type(seed) is not int or meta.config.get("model", {}).get("weights"):
        seed = 0
    external = meta.external is not None
    frozen = tuple(meta.config.get("model", {}).get("frozen") or ())
    flat = {name.partition(".")[2] for name in meta.frozen}
    with (
        as_stored(meta.parameters),
        constructing(seed=seed, trains=False, external=external, frozen=frozen, flat=flat),
    ):
        yield


def build_for_inference(build: Callable[[], Model], call: ModuleCall | None = None) -> Model:
    """Build a model whose module is called as its checkpoint has recorded in `call`.

    Without a usable record, the module is tried on one sample in evaluation mode. If that fails,
    or if its outputs depend on its batch, it gets the trial of a training run.
    """
    if call is not None:
        with suppress(ConfigError), constructing(samples=1, only_evaluates=True, call=call):
            return build()
    with suppress(ConfigError, ShapeError), constructing(samples=1, only_evaluates=True):
        return build()
    return build()


class TensorPlace(NamedTuple):
    """The position of a tensor in an array of a checkpoint.

    Attributes:
        dtype: The dtype of the tensor if the array consists of bytes, else "".
    """

    dataset: str
    start: int
    shape: tuple[int, ...]
    dtype: str = ""

    @property
    def stop(self) -> int:
        """The end of the tensor's range (exclusive)."""
        return self.start + math.prod(self.shape) * (self._dtype.itemsize if self.dtype else 1)

    @property
    def _dtype(self) -> np.dtype[Any]:
        return np.dtype(getattr(ml_dtypes, self.dtype, self.dtype))

    def read(self, read: Callable[[str, int, int], NDArray[Any]]) -> NDArray[Any]:
        """Return the tensor, given a function that reads a range of an array."""
        values = read(self.dataset, self.start, self.stop)
        return (values.view(self._dtype) if self.dtype else values).reshape(self.shape)


def locate_external(meta: ckpt.Meta) -> dict[str, TensorPlace]:
    """Return the places of a checkpoint's external tensors, by name."""
    tensors = meta.external.tensors if meta.external else {}
    return {name: TensorPlace(EXTERNAL, t.start, t.shape, t.dtype) for name, t in tensors.items()}


def locate_tensors(model: Model, meta: ckpt.Meta) -> dict[str, TensorPlace]:
    """Return the places of all parameters and buffers in a checkpoint of `model`, by name."""
    trained, state = meta.parameters, stored_state_layout(model.parameters, meta).state_slots
    places = {name: TensorPlace("parameters", at, tuple(s)) for name, (at, s) in trained.items()}
    places |= {name: TensorPlace("state", s.start, s.spec.shape) for name, s in state.items()}
    return places | locate_external(meta)


def read_external(saved: ckpt.Checkpoint) -> dict[str, NDArray[Any]]:
    """Return the external tensors of a checkpoint in memory, by name."""
    places = locate_external(saved.meta).items()
    return {name: place.read(lambda key, a, b: saved.buffers[key][a:b]) for name, place in places}


def has_same_external(model: Model, meta: ckpt.Meta) -> bool:
    """Return whether the model and a checkpoint have the same external parameters."""
    external = model.parameters.external
    return set(external.values if external else ()) == locate_external(meta).keys()


def load_by_name(model: Model, saved: ckpt.StoredWeights, names: Iterable[str]) -> None:
    """Load parameters and buffers one at a time, so that a rank keeps only its part. Collective.

    Raises:
        CheckpointError: The checkpoint is corrupt or does not match the model; on all ranks.
    """
    parameters, places = model.parameters, locate_tensors(model, saved.meta)

    def receive(dataset: str, start: int, stop: int) -> NDArray[Any]:
        values = np.empty(stop - start, saved.datasets[dataset].dtype)
        saved.fill([ArrayPiece(dataset, start, values)])
        return values

    for name in names:
        values = find_place(model, saved, places, name).read(receive)
        with saved.context.fail_together(f"loading {name}"):
            if parameters.is_external(name):
                parameters.assign(name, values)
            else:
                parameters.assign(name, model.ops.to_device(values.astype(parameters.dtype)))


def find_place(
    model: Model, saved: ckpt.StoredWeights, places: dict[str, TensorPlace], name: str
) -> TensorPlace:
    """Return a tensor's entry in `locate_tensors`, or raise CheckpointError if it does not fit."""
    parameters, place = model.parameters, places.get(name)
    slot = parameters.slots.get(name) or parameters.state_slots.get(name)
    stored = saved.datasets.get(place.dataset) if place else None
    if not (place and slot and stored and place.stop <= stored.size):
        raise _mismatch(saved, f"the checkpoint and the model must both have the tensor {name}")
    if place.shape != slot.spec.shape:
        what = f"{name} has the shape {place.shape}, but the model needs {slot.spec.shape}"
        raise _mismatch(saved, what)
    return place


def _mismatch(saved: ckpt.StoredWeights, what: str) -> CheckpointError:
    remedy = "use the code and the model options that wrote the checkpoint"
    return CheckpointError(what, file=saved.path, remedy=remedy, agreed=True)
