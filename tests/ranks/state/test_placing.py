"""What any mesh has saved, any other mesh loads, bit for bit."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from mpidl.backend.numpy_ops import NumpyOps
from mpidl.checkpoint.snapshot.pieces import ArrayPiece, Dataset, Snapshot, distribute_pieces
from mpidl.checkpoint.snapshot.run_arrays import Placement
from mpidl.models import build_layers
from mpidl.nn import Model
from mpidl.parallel.ranks import Division
from mpidl.parallel.section import ParallelConfig
from tests.support.checkpoints.files import meta

pytestmark = pytest.mark.mpi
SHAPE, OPTIONS = (24,), {"width": 24, "depth": 4, "heads": 12, "experts": 12}
AXES = ("data", "pipeline", "tensor", "sequence", "expert")


def meshes(size: int) -> list[dict[str, int]]:
    found = [{axis: size} for axis in AXES]
    return found + ([{"data": 2, "tensor": 2}, {"pipeline": 2, "expert": 2}] if size == 4 else [])


def make(context: Any, sizes: dict[str, int]) -> tuple[Model, Placement]:
    division = Division.of(ParallelConfig(schedule="interleaved", chunks=2, **sizes), context)
    layers = build_layers("gpt_moe", SHAPE, 30, OPTIONS)
    own, parts = division.divide(layers, SHAPE, {"dense1": "gathered"})
    model = Model(own, SHAPE, NumpyOps(), part=parts)
    return model, Placement(model.parameters, division, of_state=False)


@pytest.mark.slow
@pytest.mark.ranks(2, 3, 4)
def test_every_mesh_loads_what_another_has_saved(context: Any) -> None:
    whole = Model(build_layers("gpt_moe", SHAPE, 30, OPTIONS), SHAPE, NumpyOps()).parameters
    whole.initialize(5)
    size = {"parameters": Dataset(whole.length, "<f4")}
    made = [make(context, sizes) for sizes in meshes(context.size)]
    for (saved, places), (loaded, others) in zip(made, [*made[2:], *made[:2]], strict=True):
        saved.parameters.initialize(5)
        scattered = places.save(saved.parameters.values)
        assert sum(part.size for _, part in scattered.pieces) <= 2 * whole.length / context.size
        pieces = [ArrayPiece("parameters", start, part) for start, part in scattered.pieces]
        held = Snapshot(meta(3), size, pieces).copy()
        array, wanted = others.request("parameters", "<f4")
        distribute_pieces([held], wanted, context)
        loaded.parameters.initialize(5)
        np.testing.assert_array_equal(array, loaded.parameters.values)
        everything = np.full(whole.length, np.nan, np.float32)
        distribute_pieces([held], [ArrayPiece("parameters", 0, everything)], context)
        np.testing.assert_array_equal(everything, whole.values)
