"""SHA-256 of several ranges at once, against hashlib, with each method that a processor may use."""

import ctypes
import hashlib
import shutil
import subprocess
from pathlib import Path

import numpy as np
import pytest

from mpidl.data.storage import digests
from tests.paths import ROOT

METHODS = {
    "8 lanes": ["-DMPIDL_NO_SHA_INSTRUCTIONS"],
    "16 lanes": ["-DMPIDL_NO_SHA_INSTRUCTIONS", "-DMPIDL_WIDE_VECTORS"],
    "16 lanes, then pairs": ["-DMPIDL_WIDE_VECTORS"],
}


@pytest.fixture(
    params=["native", "hashlib", *(pytest.param(name, marks=pytest.mark.ci) for name in METHODS)]
)
def method(request, tmp_path, monkeypatch):
    monkeypatch.setattr(digests, "STEP", 256)
    kernel = digests._HASH_TOGETHER
    if request.param == "hashlib":
        monkeypatch.setattr(kernel, "_parts", None)
    elif request.param in METHODS:
        has_avx2 = "avx2" in Path("/proc/cpuinfo").read_text()
        if not (kernel.is_available and has_avx2 and shutil.which("cc")):
            pytest.skip("needs a C compiler and AVX2")
        library = tmp_path / "sha256.so"
        flags = "-shared", "-fPIC", "-mavx2", "-Wno-psabi", *METHODS[request.param]
        subprocess.run(["cc", *flags, ROOT / "kernels/cpu/sha256.c", "-o", library], check=True)
        binder, built, addresses = kernel._parts
        function = ctypes.CDLL(str(library)).mpidl_hash_together
        function.argtypes, function.restype = built.argtypes, built.restype
        monkeypatch.setattr(kernel, "_parts", (binder, function, addresses))


def hash_all(arrays):
    return digests.hash_ranges(list(map(len, arrays)), lambda n, start, stop: arrays[n][start:stop])


def test_digests_equal_hashlib_and_a_trail_finds_each_flipped_bit(method):
    rng = np.random.default_rng(0)
    for count in [*range(20), 31, 32, 70]:
        sizes = rng.choice([0, 1, 55, 56, 63, 64, 65, 256, 257, 1024, 3000, 4999], count)
        arrays = [rng.integers(0, 256, size, np.uint8) for size in sizes]
        for data, trail in zip(arrays, hash_all(arrays), strict=True):
            assert trail[-1].sha256 == hashlib.sha256(data).hexdigest()
            first = int(rng.integers(len(trail)))
            rest = data[first * digests.STEP :]
            assert digests.follows_trail(trail, first, rest)
            if rest.size:
                rest[rng.integers(rest.size)] ^= 1 << int(rng.integers(8))
                assert not digests.follows_trail(trail, first, rest)


@pytest.mark.slow
def test_ranges_of_more_than_2_to_the_32_bits():
    data = np.zeros((512 << 20) + 100, np.uint8)
    found = {trail[-1].sha256 for trail in hash_all([data] * 3)}
    assert found == {hashlib.sha256(data).hexdigest()}
