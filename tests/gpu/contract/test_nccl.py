"""CuPy's NCCL has the codes, names and arguments that mpidl and its stand-in use."""

from __future__ import annotations

import inspect
import re
from typing import Any

import numpy as np
import pytest

from mpidl.comm import objects
from mpidl.comm.device import nccl as used
from tests.gpu.mock_cupy.nccl import NcclCommunicator as Played

pytestmark = [pytest.mark.environments("real-cupy"), pytest.mark.slow]

CODES = {
    "i1": "INT8",
    "u1": "UINT8",
    "i4": "INT32",
    "u4": "UINT32",
    "i8": "INT64",
    "u8": "UINT64",
    "f4": "FLOAT32",
    "f8": "FLOAT64",
    "c8": "FLOAT32",
    "c16": "FLOAT64",
}
OPERATIONS = {"sum": "SUM", "product": "PROD", "min": "MIN", "max": "MAX"}
CALLS = [name for name in vars(Played) if not name.startswith("_") and name != "queue"]


@pytest.fixture
def nccl() -> Any:
    from cupy.cuda import nccl

    assert nccl.available
    return nccl


def test_codes(nccl: Any) -> None:
    found = {name: used.TYPES[np.dtype(name).num][0] for name in CODES}
    assert found == {name: getattr(nccl, f"NCCL_{code}") for name, code in CODES.items()}
    assert len(found) == len(used.TYPES)
    found = {name: getattr(nccl, f"NCCL_{code}") for name, code in OPERATIONS.items()}
    assert found == used.OPERATIONS
    assert nccl.NCCL_INT8 == used.BYTE


@pytest.mark.parametrize("name", CALLS)
def test_calls_take_what_they_are_given(nccl: Any, name: str) -> None:
    """The signature of a compiled method is the first line of its documentation."""
    method = getattr(nccl.NcclCommunicator, name)
    line = (method.__doc__ or "").partition("\n")[0]
    if "(" not in line:
        pytest.skip("compiled without signatures")
    parameters = re.findall(r"(\w+)(?:=[^,)]*)?[,)]", line.partition("(")[2])
    assert parameters == list(inspect.signature(getattr(Played, name)).parameters)


def test_the_unique_id_travels(nccl: Any) -> None:
    """It is made without a GPU."""
    unique = nccl.get_unique_id()
    kind: Any = bytes | tuple[int, ...]
    assert objects.unpack(objects.pack(unique), kind) == unique
    assert len(unique) == 128


def test_the_version_is_one_for_people(nccl: Any) -> None:
    assert re.fullmatch(r"2\.\d{1,2}", used.version_of(nccl.get_version()))
