"""Ranks on the axes of a mesh, and the settings that put them there."""

from __future__ import annotations

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mpidl.errors import ConfigError
from mpidl.options import Place
from mpidl.parallel.mesh import Mesh
from mpidl.parallel.section import ParallelConfig

SIZES = st.integers(1, 4)


@pytest.mark.ci
@given(SIZES, SIZES, SIZES, SIZES, SIZES)
def test_each_rank_has_a_place_of_its_own(data: int, e: int, p: int, s: int, t: int) -> None:
    mesh = Mesh.over(data * e * p * s * t, expert=e, pipeline=p, sequence=s, tensor=t)
    assert mesh.data == data
    places = [mesh.coordinates(rank) for rank in range(data * mesh.model)]
    assert places == sorted(set(places))
    assert all(at < size for at, size in zip(places[-1], vars(mesh).values(), strict=True))


@pytest.mark.parametrize(
    ("ranks", "sizes", "wanted"),
    [
        (6, {"pipeline": 4}, r" 4 or 8 .*parallel\.pipeline.*\[1, 2, 3, 6\]"),
        (1, {"tensor": 2}, " 2 ranks"),
        (8, {"tensor": 2, "pipeline": 3}, " 6 or 12 ranks"),
        (8, {"data": 3, "tensor": 2}, " 6 ranks"),
        (
            8,
            {"tensor": -1, "pipeline": 3},
            r" 6 or 9 .*parallel\.pipeline",
        ),
        (6, {"data": 4, "sequence": -1}, " 4 or 8 ranks"),
    ],
)
def test_ranks_that_do_not_fit_are_refused(ranks: int, sizes: dict[str, int], wanted: str) -> None:
    with pytest.raises(ConfigError) as caught:
        Mesh.over(ranks, **sizes)
    assert re.search(wanted, caught.value.remedy)


def test_any_axis_may_take_what_is_left() -> None:
    assert Mesh.over(8, tensor=-1, pipeline=2) == Mesh(tensor=4, pipeline=2)
    assert Mesh.over(8, data=2, sequence=-1) == Mesh(data=2, sequence=4)
    config = ParallelConfig.read({"expert": -1, "tensor": 2}, Place(("parallel",)))
    assert config.divides_model and config.over(6).sizes == {
        "expert": 3,
        "pipeline": 1,
        "sequence": 1,
        "tensor": 2,
    }
    for sizes, term in ({"tensor": -1, "pipeline": -1}, "both -1"), ({"pipeline": 0}, "least 1"):
        with pytest.raises(ConfigError, match=term):
            ParallelConfig.read(sizes, Place(("parallel",)))


def test_settings_of_stages_without_stages_are_noted() -> None:
    notes: list[str] = []
    tree = {"tensor": 2, "chunks": 2, "schedule": "interleaved"}
    ParallelConfig.read(tree, Place(("parallel",), note=notes.append))
    assert len(notes) == 2 and all("parallel.pipeline is 1" in note for note in notes)
    ParallelConfig.read(tree | {"pipeline": 2}, Place(("parallel",), note=notes.append))
    assert len(notes) == 2
