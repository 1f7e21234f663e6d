"""The snapshot codec restores values with their types, or rejects them when they are saved."""

import argparse
import dataclasses
import enum
import random
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from contextlib import suppress
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest

from mpidl.errors import CheckpointError

torch = pytest.importorskip("torch")

from mpidl.adapter.snapshot import codec  # noqa: E402
from mpidl.adapter.snapshot.known import KnownCode  # noqa: E402
from mpidl.base.usercode import generators  # noqa: E402

Point = namedtuple("Point", "x y")
Phase = enum.Enum("Phase", "WARM DECAY")


@dataclasses.dataclass(frozen=True, slots=True)
class Best:
    loss: float


class Options(dict):
    pass


def restored(value, known=None):
    return codec.decode(codec.encode(value, "value", known), "value", known)


def test_python_values_keep_their_types():
    values = [
        *(None, True, -3, 1 << 20000, 0.1, float("inf"), 2j, "é\udcfc", b"\0", bytearray(b"a")),
        *((1, [2]), {1, 2}, frozenset("a"), deque([1], 3), range(1, 9, 2), slice(None, 2), ...),
        *({(1, 2): 3, None: 4}, OrderedDict(b=1, a=2), Counter([3, 3]), defaultdict(list, a=[1])),
        *(Path("a/b"), Point(1, 2), Phase.DECAY, argparse.Namespace(rate=0.1)),
        *(torch.Size([2]), torch.bfloat16, torch.device("cpu"), np.dtype("f2")),
        *(np.float64(0.5), np.int8(3), np.bool_(True), np.str_("a")),
    ]
    for value, copy in zip(values, restored(values), strict=True):
        assert type(copy) is type(value)
        assert copy == value
    assert restored(deque([1], 3)).maxlen == 3
    assert restored(defaultdict(list)).default_factory is list


def test_tensors_keep_their_bits_and_memory_format():
    names = "bool uint8 int64 float16 bfloat16 float64 complex64 complex128 float8_e5m2 uint16"
    for name in names.split():
        base = (torch.arange(24) % 7).reshape(1, 2, 3, 4).to(getattr(torch, name))
        for tensor in (base, base[0, 0, 0, 1], base[:0], base.permute(0, 3, 1, 2), base[..., 0, 1]):
            copy = restored(tensor)
            assert (copy.dtype, copy.shape) == (tensor.dtype, tensor.shape)
            assert copy.tolist() == tensor.tolist()
    images = torch.ones(2, 3, 4, 5).to(memory_format=torch.channels_last)
    assert restored(images).stride() == images.stride()
    assert restored(torch.tensor([1j]).conj()).item() == -1j
    parameter = restored(torch.nn.Parameter(torch.ones(2)))
    assert isinstance(parameter, torch.nn.Parameter) and parameter.requires_grad


@pytest.mark.filterwarnings("ignore:Sparse")
def test_sparse_tensors_keep_their_layout():
    repeated = torch.sparse_coo_tensor([[1, 1]], [2.0, 3.0], (4,), check_invariants=True)
    for tensor in (repeated, torch.eye(3).to_sparse(), torch.eye(3).to_sparse_csr()):
        copy = restored(tensor)
        assert copy.layout == tensor.layout and copy._nnz() == tensor._nnz()
        assert torch.equal(copy.to_dense(), tensor.to_dense())


def test_arrays_keep_their_dtype_and_order():
    for dtype in (bool, ">i4", "c16", "U3", "M8[s]", ml_dtypes.bfloat16):
        base = np.arange(6).reshape(2, 3).astype(dtype)
        for array in (base, base.T, base[:0], base[0, 0, ...]):
            copy = restored(array)
            assert (copy.dtype, copy.shape) == (array.dtype, array.shape)
            assert copy.flags.f_contiguous == array.flags.f_contiguous
            assert np.array_equal(copy, array)


def test_generators_continue_their_sequences():
    draws = [
        (torch.Generator().manual_seed(1), lambda source: torch.randn(1, generator=source).item()),
        (np.random.default_rng(1), lambda source: (source.random(), source.spawn(1)[0].random())),
        (np.random.RandomState(1), lambda source: source.randn()),
        (random.Random(1), lambda source: source.gauss()),
    ]
    for generator, draw in draws:
        draw(generator)
        copy, state = restored(generator), generators.state_of(generator)
        expected = draw(generator)
        generators.load_state(generator, state)
        assert draw(copy) == draw(generator) == expected


def test_a_state_dict_keeps_its_metadata_and_shared_objects():
    state = torch.nn.BatchNorm1d(2).state_dict()
    first, second = restored([state, state])
    assert first is second
    assert first._metadata == state._metadata


def test_code_is_resolved_only_in_the_initial_state():
    value = [torch.nn.functional.gelu, lambda: 1, lambda: 2, Best(0.5), Options(a=torch.nn.ReLU)]
    known = KnownCode(value)
    copy = restored(value, known)
    assert copy == value and type(copy[-1]) is Options
    with pytest.raises(CheckpointError):
        codec.decode(codec.encode(value, "value", known), "value")


def test_unsupported_values_are_rejected_with_their_path():
    meta, lazy = torch.empty(1, device="meta"), torch.nn.UninitializedParameter()
    for value in (object(), print, Best(1), np.array([None]), meta, lazy, random.SystemRandom()):
        with pytest.raises(CheckpointError) as raised:
            codec.encode({"a": [0, value]}, "state")
        assert raised.value.where == "state['a'][1]"
    cycle = []
    cycle.append(cycle)
    with pytest.raises(CheckpointError):
        codec.encode(cycle, "state")


def test_damaged_bytes_raise_only_checkpoint_errors():
    value = {"a": torch.ones(2, 1), 1: (np.ones(2), Point(1, Phase.WARM), np.random.default_rng(0))}
    raw = codec.encode(value, "value")
    source = np.random.default_rng(0)
    for position in range(len(raw)):
        damaged = raw.copy()
        damaged[position] = source.integers(256)
        with suppress(CheckpointError):
            codec.decode(damaged, "value")
