"""All ranks know which of them have no GPU; those that have one use the same fast paths."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import mpidl
from mpidl import fleet
from mpidl.assembly.build import check_same_activations
from mpidl.backend.select import ChosenBackend
from mpidl.collectives import backend
from mpidl.errors import BackendError, ConfigError
from mpidl.nn import Dense, Model
from tests.ranks.gpus import fresh_gpus
from tests.support.raising import raises

pytestmark = pytest.mark.mpi
NO_GPU = ChosenBackend("numpy", "CuPy finds no GPU", "ask for one")


@pytest.fixture
def last_differs(context: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    """last_differs(CHOICE): what the last rank finds; the others have a GPU."""

    def differ(choice: ChosenBackend) -> None:
        own = choice if context.rank == context.size - 1 else ChosenBackend("cupy")
        monkeypatch.setattr(backend, "choose", lambda name, local_rank, pytorch: own)

    with fresh_gpus():
        yield differ


@pytest.mark.ranks(1, 2)
def test_a_rank_without_a_gpu_is_named_once(
    context: Any, last_differs: Any, capsys: pytest.CaptureFixture[str]
) -> None:
    last_differs(NO_GPU)
    last = context.rank == context.size - 1
    assert backend.create_ops_together("auto", context).name == ("numpy" if last else "cupy")
    said = capsys.readouterr().err
    where = f"rank {context.size - 1}: " if context.size > 1 else ""
    assert len(said.splitlines()) == context.is_root
    assert (f"{where}{NO_GPU.problem}" in said and NO_GPU.remedy in said) == context.is_root
    with pytest.raises(BackendError, match=f"{where}{NO_GPU.problem}"):
        backend.create_ops_together("cupy", context)


@pytest.mark.ranks(1, 2)
@pytest.mark.parametrize("entrance", ["fit", "fleet", "loaded"])
def test_an_unusable_allocated_gpu_stops_training_on_all_ranks(
    context, last_differs, entrance, tmp_path, monkeypatch
):
    monkeypatch.setenv("MPIDL_BACKEND", "auto")
    monkeypatch.chdir(context.allgather_object(str(tmp_path), str)[0])
    last_differs(replace(NO_GPU, is_allocated=True))
    x = np.random.default_rng(0).normal(size=(64, 4)).astype(np.float32)
    if entrance == "loaded":
        model = Model([Dense(3)], (4,), backend.create_ops_together("auto", context))
        model.forward(x)
    with raises(BackendError, NO_GPU.problem) as caught:
        if entrance == "fit":
            mpidl.fit(x, x[:, 0] ** 2, epochs=1)
        elif entrance == "fleet":
            fleet.create_ops()
        else:
            model.forward(x, train=True)
    assert "MPIDL_BACKEND=numpy" in caught.value.remedy


def test_a_way_that_one_gpu_leaves_aside_is_taken_by_none(context: Any, last_differs: Any) -> None:
    last_differs(ChosenBackend("cupy", unused={"graphs": "they lose"}))
    ops: Any = backend.create_ops_together("auto", context)
    assert ops.name == "cupy" and ops.fast_paths["graphs"] is False


def test_parts_of_a_model_have_activations_of_one_type(context: Any, last_differs: Any) -> None:
    """In bfloat16 GPUs have 16 bits, and CPUs 32."""
    last_differs(NO_GPU)
    ops = backend.create_ops_together("auto", context)
    model = Model([Dense(3)], (4,), ops, compute_dtype="bfloat16")
    check_same_activations(model, context.alone())
    with raises(ConfigError, "bfloat16 .*rank 0.*float32 .*rank 1", setting="train.precision"):
        check_same_activations(model, context)
