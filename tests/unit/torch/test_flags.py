"""The precision settings reach PyTorch's flags, and only while a run lasts."""

import itertools

import pytest

torch = pytest.importorskip("torch")

from mpidl.adapter.flags import using_flags  # noqa: E402

matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
UNSET = {"tf32": None, "benchmark": None, "deterministic": None}


def read_flags():
    return (
        matmul.allow_tf32,
        cudnn.allow_tf32,
        cudnn.benchmark,
        torch.are_deterministic_algorithms_enabled(),
        torch.is_deterministic_algorithms_warn_only_enabled(),
    )


def test_given_settings_apply_and_the_others_keep_the_default():
    default, choices = read_flags(), (None, False, True)
    for tf32, benchmark, deterministic in itertools.product(choices, choices, (*choices, "warn")):
        expected = list(default)
        if tf32 is not None:
            expected[:2] = tf32, tf32
        if benchmark is not None:
            expected[2] = benchmark
        if deterministic is not None:
            expected[3:] = bool(deterministic), deterministic == "warn"
        with using_flags("cuda", tf32=tf32, benchmark=benchmark, deterministic=deterministic):
            assert list(read_flags()) == expected
        assert read_flags() == default


def test_tf32_does_not_apply_to_cpus():
    default = read_flags()
    with using_flags("cpu", **UNSET | {"tf32": True}):
        assert read_flags() == default


@pytest.mark.skipif(not hasattr(cudnn, "conv"), reason="needs PyTorch 2.9")
def test_tf32_overrides_the_newer_flags_of_the_program():
    default, operators = read_flags(), (matmul, cudnn.conv, cudnn.rnn)
    matmul.fp32_precision, cudnn.conv.fp32_precision = "tf32", "ieee"
    try:
        with using_flags("cuda", **UNSET | {"tf32": False}):
            assert {operator.fp32_precision for operator in operators} == {"ieee"}
            assert read_flags()[:2] == (False, False)
        assert [operator.fp32_precision for operator in operators] == ["tf32", "ieee", "tf32"]
    finally:
        matmul.fp32_precision, cudnn.conv.fp32_precision = "none", "tf32"
    assert read_flags() == default
