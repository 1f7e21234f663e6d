"""Turns an out-of-memory error into an error that suggests a batch size."""

from __future__ import annotations

from mpidl.base.messages import MessageText, SettingName
from mpidl.errors import BackendError, is_memory_error
from mpidl.models.summary import sum_rows, summarize
from mpidl.nn import Model

USABLE = 0.9  # of the memory: the rest is taken by the driver, libraries and gaps


def fitting_samples(model: Model, states: int, memory: int) -> int:
    """Estimate how many samples fit into a GPU in one training pass.

    Args:
        states: Number of optimizer state buffers.
        memory: GPU memory in bytes.
    """
    totals, parameters = sum_rows(list(summarize(model))), model.parameters
    share = parameters.compute_dtype.itemsize / parameters.dtype.itemsize
    fixed = totals.memory(0, states, parameters.dtype.itemsize)
    sample = (totals.memory(1, states, parameters.dtype.itemsize) - fixed) * share
    return max(0, int((USABLE * memory - fixed) / max(sample, 1)))


def explain_memory(error: Exception | None, model: Model, states: int) -> Exception | None:
    """Return an error with advice if `error` is an out-of-memory error, else `error` itself.

    Args:
        states: Number of optimizer state buffers.
    """
    if not is_memory_error(error):
        return error
    if not model.ops.memory:
        parameters = model.parameters
        fixed = (2 + states) * parameters.length * parameters.dtype.itemsize / (1 << 30)
        return BackendError(
            f"out of memory: parameters, gradients and optimizer take {fixed:.3g} GiB on each "
            "rank, and activations need more",
            remedy=MessageText(
                "if that is most of the memory, choose a smaller model or shard it "
                "(sync.strategy = 'zero'); else lower ",
                SettingName("train.global_batch"),
                " or data.window_bytes",
            ),
        )
    count = fitting_samples(model, states, model.ops.memory)
    size = f"{model.ops.memory / (1 << 30):.3g} GiB"
    if count and model.autocasts:  # the activations of a module are not known well enough
        return BackendError(
            f"out of GPU memory ({size}): {'. '.join(str(error).split('. ')[:2])}",
            remedy=MessageText(
                "raise train.micro_batches or lower ",
                SettingName("train.global_batch"),
                '; set train.precision = "bfloat16"; shard the model (sync.strategy = "zero"); and '
                "check that no other rank or program uses this GPU",
            ),
        )
    if not count:
        return BackendError(
            f"the model with its gradients and optimizer does not fit the GPU's {size} ({error})",
            remedy="shard it: sync.strategy = 'zero', or a section [parallel]",
        )
    return BackendError(
        f"out of GPU memory ({size}); a micro-batch can have about {count} samples ({error})",
        remedy=MessageText(
            "raise train.micro_batches or lower ",
            SettingName("train.global_batch"),
            f", until each rank takes {count} samples at once or fewer; mixed precision "
            "(train.precision) halves the memory for activations",
        ),
    )
