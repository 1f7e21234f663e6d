"""The operators of synchronized batch norm, which PyTorch has for GPUs only.

They keep the restrictions of the CUDA kernels: statistics have the accumulation dtype, counts have
the dtype of the running statistics, and a leading count of zero gives NaN.
"""

import torch

_library = torch.library.Library("aten", "IMPL")


def _wide(x):
    assert x.numel(), "the kernels reject empty tensors"
    return x if x.dtype == torch.float64 else x.float()


def _axes(x):
    return [0, *range(2, x.dim())]


def _spread(x, *vectors):
    return (1 if v is None else v.view(1, -1, *[1] * (x.dim() - 2)) for v in vectors)


def batch_norm_stats(x, eps):
    variance, mean = torch.var_mean(_wide(x), _axes(x), correction=0)
    return mean, (variance + eps).rsqrt()


def batch_norm_gather_stats_with_counts(
    x, means, inverse_stds, running_mean, running_var, momentum, eps, counts
):
    assert counts.dtype == (x if running_mean is None else running_mean).dtype
    mean, squares, total = 0, 0, 0
    for part_mean, inverse_std, count in zip(means, inverse_stds, counts, strict=True):
        share = count / (total + count)
        squares += (inverse_std**-2 - eps) * count + (mean - part_mean) ** 2 * total * share
        mean, total = mean + (part_mean - mean) * share, int(total + count)
    if running_mean is not None:
        running_mean.lerp_(mean, momentum)
        running_var.lerp_(squares / (total - 1), momentum)
    return mean, (squares / total + eps).rsqrt()


def batch_norm_elemt(x, weight, bias, mean, inverse_std, eps):
    assert mean.dtype == inverse_std.dtype == _wide(x).dtype
    mean, inverse_std, weight, shift = _spread(x, mean, inverse_std, weight, bias)
    return ((x - mean) * inverse_std * weight + (0 if bias is None else shift)).to(x.dtype)


def batch_norm_backward_reduce(dy, x, mean, inverse_std, weight, *needed):
    assert dy.dtype == x.dtype
    total, moment = _wide(dy).sum(_axes(x)), (dy * (x - next(_spread(x, mean)))).sum(_axes(x))
    dtype = (x if weight is None else weight).dtype
    results = total, moment, (moment * inverse_std).to(dtype), total.to(dtype, copy=True)
    return tuple(
        r if is_needed else None for r, is_needed in zip(results, needed[:1] + needed, strict=True)
    )


def batch_norm_backward_elemt(dy, x, mean, inverse_std, weight, total, moment, counts):
    assert counts.dtype == torch.int32 and (weight is None or weight.dtype == mean.dtype)
    mean, inverse_std, weight, total, moment = _spread(x, mean, inverse_std, weight, total, moment)
    correction = (total + (x - mean) * inverse_std**2 * moment) / counts.sum()
    return ((dy - correction) * inverse_std * weight).to(x.dtype)


def install():
    """Register them as CPU kernels, which device.cpp runs for the device."""
    for name, function in globals().items():
        if name.startswith("batch_norm_"):
            _library.impl(name, function, "CPU")
