"""Suggests a model and its size from the shape and number of the samples."""

from __future__ import annotations

import math

from mpidl.config.suggest.facts import FEWEST, Block, Facts, Setting, power_below
from mpidl.errors import ConfigError

LARGE = 65_536  # numbers in a sample: wide dense layers on them would be too large
SMOOTH = 16  # points of an axis, from which Fourier modes describe a field well
SAMPLES_A_MODE = 16
MAX_LOCAL_DEPTH = 8  # blocks, beyond which a wider stencil reaches a halo more cheaply


def suggest_model(facts: Facts, wanted: str = "", *, is_sized: bool = False) -> Block:
    """Return [model], for the model `wanted` if that is given.

    Args:
        is_sized: Size that model for the data even if another model suits them better.
    """
    if wanted == "mlp":
        return Block("model", _mlp(facts))
    if wanted == "cnn1d" and facts.kind == "series":
        return Block("model", _cnn1d(facts))
    try:
        block = _suited(facts)
    except ConfigError:
        if not wanted:
            raise
        block = Block("model", ())
    if wanted not in ("", block.value("name")):
        sizes = _size_requested(facts, wanted)[1:] if is_sized else ()
        return Block("model", (Setting("name", wanted, "as requested"), *sizes))
    return block


def _size_requested(facts: Facts, name: str) -> tuple[Setting, ...]:
    """Return the name and the sizes of a model; nothing if it has no rule for such samples."""
    rules = {
        ("cnn", "image"): _cnn,
        ("resnet", "image"): _resnet,
        ("unet", "image"): _unet,
        ("vit", "image"): _vit,
        ("lstm", "series"): _lstm,
    }
    if rule := rules.get((name, facts.kind)):
        return rule(facts)
    if name == "fno" and facts.has_field_targets:
        return _stencils(facts) if facts.kind == "other" else _fno(facts, "")
    if name == "gpt_moe" and facts.kind == "tokens":
        return tuple(setting for setting in _gpt(facts) if setting.key != "dropout")
    return ()


def _suited(facts: Facts) -> Block:
    """Return the [model] section that suits the data."""
    if facts.kind == "tokens":
        return Block("model", _gpt(facts))
    if facts.space == "points":
        return Block("model", _for_points(facts))
    if takes_stencils(facts):
        return Block("model", _stencils(facts))
    if facts.is_rollout and (facts.kind == "other" or min(facts.shape[:-1], default=9) < FEWEST):
        raise ConfigError(
            f"no built-in model can predict frames of shape {facts.shape}",
            file=", ".join(facts.folders),
            remedy=f"use frames with at most two spatial axes, each of at least {FEWEST} points",
        )
    if facts.kind == "image":
        settings = _field_model(facts) if facts.has_field_targets else _image_model(facts)
    elif facts.kind == "series":
        settings = _series_model(facts)
    else:
        settings = _mlp(facts)
    return Block("model", settings)


def takes_stencils(facts: Facts) -> bool:
    """Return whether a field on a named grid maps to a field, for which there is no better net."""
    if facts.space != "grid" or not facts.has_field_targets or len(facts.shape) > 4:
        return False
    is_picture = facts.task == "segmentation" or not facts.has_real_inputs
    return facts.kind != "image" or not is_picture


def _stencils(facts: Facts) -> tuple[Setting, ...]:
    space = facts.shape[:-1]
    grid = " x ".join(map(str, space))
    modes = Setting("modes", 0, "no Fourier modes: the model is local")
    stencil = 5 if len(space) == 1 else 3
    # A stencil learns from every point of a sample, but a Fourier mode from only one value.
    is_local = facts.samples < 4 * SAMPLES_A_MODE and max(space) <= SMOOTH * (stencil - 1)
    if len(space) < 3 and min(space) >= SMOOTH and not is_local:
        affordable = max(4, facts.samples // SAMPLES_A_MODE)
        why = f"Fourier modes for distant effects, at most {min(space) // 2}; 0: a local model"
        modes = Setting("modes", min(12, min(space) // 4, affordable), why)
    width = 24 if facts.samples < 5_000 else 32
    return (
        Setting("name", "fno", f"convolutions from a field to a field of {grid} points"),
        Setting("width", 16 if len(space) == 3 else width, "channels of the blocks"),
        modes,
        Setting("depth", 4, "blocks, each with one local convolution"),
        Setting("stencil", stencil, "points of a convolution along each axis"),
        Setting("pad_mode", "zeros", '"circular" if periodic, or "reflect"; or a list by axis'),
        Setting("coordinates", bool(modes.value), "whether the rule may depend on the position"),
    )


def suggest_local_model(facts: Facts, halo: int) -> Block:
    """Return [model] for a network whose outputs depend only on the inputs within `halo` points.

    Raises:
        ConfigError: The data do not map a field to a field on one grid.
    """
    if not facts.has_field_targets or facts.space == "points" or not 2 <= len(facts.shape) <= 4:
        raise ConfigError(
            "a local model needs inputs and labels on one regular grid with 1 to 3 axes, but the "
            f"inputs have the shape {facts.shape} and the task is {facts.task}",
            option="--halo",
            remedy="omit the option; if the fields do share a grid, shard them with --axes",
        )
    reach = next((n for n in (1, 2, 3, 4) if halo % n == 0 and halo <= n * MAX_LOCAL_DEPTH), 1)
    depth, stencil = (halo // reach, 2 * reach + 1) if halo else (4, 1)
    changes = (
        Setting("modes", 0, "no Fourier modes, which are not local"),
        Setting("depth", depth, f"blocks; the halo is depth * (stencil - 1) / 2 = {halo}"),
        Setting("stencil", stencil, "points of a convolution along each axis"),
        Setting("coordinates", False, "a local rule must not depend on the position"),
    )
    settings = {setting.key: setting for setting in (*_stencils(facts), *changes)}
    return Block("model", tuple(settings.values()))


def _for_points(facts: Facts) -> tuple[Setting, ...]:
    why = "the order of nodes, cells or stations means nothing to a convolution"
    if facts.is_rollout:  # which needs a frame for its output
        return (
            Setting("name", "fno", f"{why}: the same dense layers at each point"),
            Setting("modes", 0, "no Fourier modes"),
        )
    return Setting("name", "mlp", f"{why}: dense layers"), *_mlp(facts)[1:]


def _mlp(facts: Facts) -> tuple[Setting, ...]:
    sizes = {500: (32,), 5_000: (64, 64), 50_000: (128, 128)}
    hidden = next((size for most, size in sizes.items() if facts.samples < most), (256, 256))
    if facts.elements > LARGE:
        hidden = (32,)
    why = {
        "vector": f"samples are vectors of {facts.elements:,} number(s): dense layers",
        "image": f"images {facts.shape} are too small to convolve: dense layers",
    }.get(facts.kind, f"samples of the shape {facts.shape}: dense layers take any shape")
    if any(field.classes for field in facts.features.values()):
        why = (
            "tokens with a label: dense layers treat token ids as numbers, which is a weak baseline"
        )
    amount = f"{facts.samples:,} samples: more units would overfit"
    if facts.samples >= 50_000:
        amount = f"{facts.samples:,} samples are enough for layers of this width"
    return Setting("name", "mlp", why), Setting("hidden", list(hidden), amount)


def _image_model(facts: Facts) -> tuple[Setting, ...]:
    side, n = min(facts.shape[:2]), facts.samples
    if side < 4:
        return _mlp(facts)
    if facts.shape[2] >= 3 and side >= 32 and n >= (20_000 if side <= 96 else 5_000):
        return _resnet(facts)
    return _cnn(facts)


def _resnet(facts: Facts) -> tuple[Setting, ...]:
    n = facts.samples
    many = n >= 100_000
    why = "base channels: 32 needs a quarter of the compute of the usual 64"
    return (
        Setting("name", "resnet", f"{n:,} color images {facts.shape}: enough for a deep net"),
        Setting("depth", 18 if many else 10, "deeper networks need more than 100,000 images"),
        Setting("width", 64 if many else 32, why),
    )


def _vit(facts: Facts) -> tuple[Setting, ...]:
    patch = min(16, power_below(min(facts.shape[:2]) / 4))
    width, depth = (64, 4) if facts.samples < 100_000 else (384, 12)
    return (
        Setting("name", "vit", ""),
        Setting("patch", patch, "pixels of a patch along each axis; a remainder is ignored"),
        Setting("width", width, f"{facts.samples:,} images to learn from"),
        Setting("depth", depth, "grows with the width"),
        Setting("heads", width // 32, "32 channels per head"),
    )


def _cnn(facts: Facts) -> tuple[Setting, ...]:
    side, n = min(facts.shape[:2]), facts.samples
    base = 16 if n < 5_000 else 32
    levels = min(5, max(1, round(math.log2(side / 7))))
    channels = [min(base << level, 256) for level in range(levels)]
    fit = ": more units would overfit" if n < 5_000 else " are enough for a layer of this width"
    return (
        Setting("name", "cnn", f"{n:,} images {facts.shape}: a small net trains fast and well"),
        Setting(
            "channels",
            channels,
            f"{levels} level(s): pooling leaves about {side >> levels} of {side} pixels a side",
        ),
        Setting("hidden", [4 * base], f"{n:,} samples{fit}"),
    )


def _series_model(facts: Facts) -> tuple[Setting, ...]:
    steps, channels = facts.shape
    operator = facts.task == "regression" and steps >= SMOOTH and not facts.lead
    if facts.has_field_targets and (operator or facts.is_rollout):
        return _fno(facts, f"a value at each of {steps} points from {channels} channel(s)")
    return _lstm(facts)


def _lstm(facts: Facts) -> tuple[Setting, ...]:
    steps, channels = facts.shape
    why = f"samples are series: {steps} steps of {channels} channel(s)"
    if facts.lead:
        why = f"the label is the input {facts.lead} step(s) later: an LSTM is causal"
    units = 32 if facts.samples < 1_000 else 64 if facts.samples < 20_000 else 128
    settings: tuple[Setting, ...] = (
        Setting("name", "lstm", why),
        Setting("units", units, f"{facts.samples:,} samples: a state of this size generalizes"),
        Setting("depth", 1, "one layer; add a second if the training loss stays high"),
    )
    if facts.samples < 1_000:
        settings += (Setting("dropout", 0.2, "few samples: dropout reduces overfitting"),)
    if facts.has_field_targets:
        settings += (Setting("sequences", True, "the label has an entry for each step"),)
    return settings


def _cnn1d(facts: Facts) -> tuple[Setting, ...]:
    steps, channels = facts.shape
    levels = min(6, max(2, round(math.log2(steps / 8))))
    base = 16 if facts.samples < 5_000 and channels < 4 else 32
    why = f"series of {steps} steps: convolutions with global pooling find a pattern anywhere"
    sizes = [base << min(level, 2) for level in range(levels)]
    return (
        Setting("name", "cnn1d", why),
        Setting("channels", sizes, f"{levels} layers: longer series need more"),
    )


def _field_model(facts: Facts) -> tuple[Setting, ...]:
    side = min(facts.shape[:2])
    levels = unet_levels(*facts.shape[:2])
    operator = facts.task in ("regression", "rollout") and facts.has_real_inputs
    if operator and side >= SMOOTH:
        return _fno(facts, "continuous fields: a Fourier neural operator suits PDE solutions")
    if levels < 3 and side >= SMOOTH:
        what = f"{facts.shape[0]} x {facts.shape[1]} cannot be halved twice, as a U-Net needs it"
        return _fno(facts, what)
    return _unet(facts)


def _unet(facts: Facts) -> tuple[Setting, ...]:
    levels = unet_levels(*facts.shape[:2])
    base = 16 if facts.samples < 5_000 else 32
    return (
        Setting("name", "unet", f"an output for every pixel of {facts.shape[:2]}"),
        Setting(
            "channels",
            [base << level for level in range(levels)],
            f"{levels} level(s): the size can be halved {levels - 1} time(s); {facts.samples:,} "
            "samples",
        ),
        Setting("groups", 8, "groups of each GroupNorm; must divide all channel counts"),
    )


def _fno(facts: Facts, why: str) -> tuple[Setting, ...]:
    side = min(facts.shape[:-1])
    width = 24 if facts.samples < 5_000 else 32
    return (
        Setting("name", "fno", why),
        Setting("width", width, f"{facts.samples:,} samples: a wider network would need more"),
        Setting(
            "modes",
            min(12, side // 4),
            f"low-frequency Fourier modes to keep, at most {side // 2}",
        ),
        Setting("depth", 4, "as in the paper (Li et al., 2021)"),
    )


def unet_levels(height: int, width: int) -> int:
    """Return the number of U-Net levels: at most 4, with sides of at least 4 pixels."""
    levels = 1
    while levels < 4 and not (height | width) >> (levels - 1) & 1:
        if min(height, width) >> levels < 4:
            break
        levels += 1
    return levels


def _gpt(facts: Facts) -> tuple[Setting, ...]:
    window = next(iter(facts.features.values())).shape[0] - 1
    tokens = facts.samples * window
    sizes = {1_000_000: (64, 2, 4), 20_000_000: (128, 4, 4), 200_000_000: (256, 6, 8)}
    width, depth, heads = next((size for most, size in sizes.items() if tokens < most), (512, 8, 8))
    settings: tuple[Setting, ...] = (
        Setting(
            "name", "gpt", f"text with a vocabulary of {facts.classes:,} tokens: a transformer"
        ),
        Setting("width", width, f"{tokens:,} tokens to learn from"),
        Setting("depth", depth, "grows with the width"),
        Setting("heads", heads, f"{width // heads} channels per head"),
    )
    if tokens < 1_000_000:
        settings += (Setting("dropout", 0.1, "a small corpus: dropout reduces overfitting"),)
    return settings
