"""The race checker: reports the accesses that a real GPU could reorder. order.cpp has its clocks.

It finds unordered accesses of two streams to the same bytes, memory that the caching allocator may
reuse too early, and pinned memory that the host touches during a copy. It covers autograd's threads
and NCCL's streams, but not CuPy, MPI on device memory, or races between host threads.
"""

import atexit
import ctypes
import sys

from tests.gpu import mock_torch
from tests.gpu.mock_torch import lib

HOST = -1  # in place of a stream
_races = {}  # the place in the code at which each was noticed


def key_of(stream=None):
    """Return the checker's number of a stream. None is the current stream."""
    if stream is None:
        return lib.emu_stream(lib.emu_device()) * 16 + lib.emu_device()
    return stream.stream_id * 16 + stream.device_index


@ctypes.CFUNCTYPE(None)
def _collect():
    for race in lib.order_take_races().decode().splitlines():
        _races.setdefault(race, " < ".join(mock_torch.calling_lines(4)))


def note_operation(name, stream, source, output):
    """Check an operation on contiguous tensors that is no operator; return its event."""
    lib.order_begin(name.encode(), stream)
    lib.order_access(source.data_ptr(), source.nbytes, False)
    lib.order_access(output.data_ptr(), output.nbytes, True)
    if lib.order_end():
        _collect()
    return lib.order_record(stream)


def take_races():
    """Return a description of each race since the last call."""
    _collect()
    return [f"{race} at {_races.pop(race)}" for race in list(_races)]


def _print_races():
    lib.emu_on_race(None)
    for race in take_races():
        print(f"RACE {race}", file=sys.stderr)


def install():
    long = ctypes.c_long
    signatures = {
        "begin": (None, ctypes.c_char_p, long),
        "access": (None, ctypes.c_void_p, long, ctypes.c_bool),
        "end": (ctypes.c_bool,),
        "record": (long, long),
        "wait": (None, long, long),
        "has_waited": (ctypes.c_bool, long, long),
        "take_races": (ctypes.c_char_p,),
    }
    for name, (result, *arguments) in signatures.items():
        function = getattr(lib, f"order_{name}")
        function.restype = result
        function.argtypes = arguments
    if mock_torch.mode != "cupy":  # the waits of the mock CuPy would go unnoticed
        lib.order_enable()
    lib.emu_on_race(_collect)
    atexit.register(_print_races)
