"""Where a GPU must give the bits of a CPU, the compiler joins no product with a sum."""

from __future__ import annotations

import re

import pytest

pytestmark = pytest.mark.environments("real-cupy")


@pytest.mark.slow
def test_int8_packets_are_rounded_as_in_c(monkeypatch: pytest.MonkeyPatch) -> None:
    from cupy.cuda import compiler

    from mpidl.backend import kernels

    # asks the driver for the current device
    monkeypatch.setattr(
        compiler, "_get_arch_for_options_for_nvrtc", lambda arch: (f"-arch=compute_{arch}", "ptx")
    )
    source = kernels.cuda_source("compress")
    options = ("--std=c++17", "-DREAL=float", "-DACC=float", "-DIDX=int")
    text, _ = compiler.compile_using_nvrtc(source, options, "80", "compress.cu")
    text = text.decode() if isinstance(text, bytes) else text
    body = re.search(r"\.entry int8_pack\((.*?)\n\}", text, re.S)
    assert body is not None and "mul.rn" in body[1]
    assert not re.search(r"\bfma\.rn(\.ftz)?\.f32", body[1])
