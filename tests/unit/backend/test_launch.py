"""Launches of CUDA kernels: what is kept of the first of a kind, and that it hides no mistake."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from mpidl.errors import BackendError

pytestmark = pytest.mark.ci


def norm(ops: Any, **changed: Any) -> Callable[[], None]:
    """A launch of row_norm_forward with right arguments, but for those that are `changed`."""
    zeros = ops.xp.zeros
    arguments = {
        "x": zeros((6, 4), np.float32),
        "gamma": zeros(4, np.float32),
        "beta": zeros(4, np.float32),
        "out": zeros((6, 4), np.float32),
        "mean": zeros(6, np.float32),
        "rstd": zeros(6, np.float32),
    } | {"rows": 6, "cols": 4, "eps": 1e-5, "center": 1}
    return lambda: ops.launch("row_norm_forward", *(arguments | changed).values())


def test_a_wrong_call_after_a_right_one_says_what_is_wrong(gpu_ops: Any) -> None:
    """Same shapes, but another dtype, other strides, host memory, or a size that does not fit."""
    zeros = gpu_ops.xp.zeros
    norm(gpu_ops)()
    wrong: dict[str, dict[str, Any]] = {
        "float32.*'gamma'.*float64": {"gamma": zeros(4, np.float64)},
        "contiguous.*'x'": {"x": zeros((4, 6), np.float32).T},
        "contiguous.*'out'": {"out": zeros((6, 8), np.float32)[:, ::2]},
        "'x'.*list": {"x": [0.0]},
        "'mean'.*NoneType": {"mean": None},
        "GPU.*'mean'": {"mean": np.zeros(6, np.float32)},
        r"28 .*rows x cols.*'x'.* 24": {"rows": 7},
    }
    for message, changed in wrong.items():
        with pytest.raises(BackendError, match=message):
            norm(gpu_ops, **changed)()
        norm(gpu_ops)()
    with pytest.raises(BackendError, match=r"3 arguments.* 2\b"):
        gpu_ops.launch("relu_forward", zeros(3, np.float32), zeros(3, np.float32))


def test_what_may_change_between_launches_is_not_kept(gpu_ops: Any) -> None:
    """Memory, numbers, and an argument that is sometimes left out."""
    x = gpu_ops.to_device(np.array([[1.0, 3.0]], np.float32))
    vector = gpu_ops.to_device(np.ones(2, np.float32))
    for eps, beta in ((0.0, vector), (3.0, None), (0.0, None), (3.0, vector)):
        out, statistic = gpu_ops.xp.zeros((1, 2), np.float32), gpu_ops.xp.zeros(1, np.float32)
        arguments = {"x": x, "gamma": vector, "beta": beta, "out": out, "mean": statistic}
        norm(gpu_ops, **arguments, rstd=statistic.copy(), rows=1, cols=2, eps=eps)()
        wanted = np.array([[-1.0, 1.0]]) / np.sqrt(1 + eps) + (beta is not None)
        np.testing.assert_allclose(gpu_ops.to_host(out), wanted, rtol=1e-6)


def test_the_largest_array_decides_the_type_of_indices(
    gpu_ops: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    from mpidl.backend.cuda import launch

    monkeypatch.setattr(launch, "LARGE", 100)
    made: list[tuple[str, ...]] = []
    module = launch.cp.RawModule

    def compiled(code: str, options: tuple[str, ...]) -> Any:
        made.append(options)
        return module(code=code, options=options)

    monkeypatch.setattr(launch.cp, "RawModule", compiled)
    launcher = launch.KernelLauncher()
    for count in (99, 100, 99):
        x = gpu_ops.to_device(-np.ones(count, np.float32))
        launcher("relu_forward", x, x, count)
        assert not gpu_ops.to_host(x).any()
    assert ["-DIDX=int" in options for options in made] == [True, False]
    assert "-DIDX=i64" in made[1]
