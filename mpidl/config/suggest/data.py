"""Suggests the sections [data], [task], [loss] and [augment]."""

from __future__ import annotations

from mpidl.config.suggest.facts import Block, Facts, Setting
from mpidl.data.loading.training import UNEVEN
from mpidl.data.schema.axes import FieldAxes
from mpidl.data.schema.plan import OPEN
from mpidl.storage import current_operation
from mpidl.task.constants import lacks_time

LISTED = 50  # maximum number of class weights to write
WIDE = 20  # a wide table has at least this many columns, and fewer rows per column
FLIPPED = ("left", "right")  # class names that a horizontal flip would swap


def suggest_data(facts: Facts) -> Block:
    folders: object = facts.folders[0] if len(facts.folders) == 1 else list(facts.folders)
    settings = [Setting("train", folders, f"{facts.samples:,} samples")]
    settings += _held_out(facts)
    settings += _names(facts)
    stored = [facts.manifest.fields[name] for name in (*facts.features, *facts.labels)]
    if facts.follows_names:
        why = "the model gets the spatial axes first, with variables and time steps as channels"
        settings.append(Setting("layout", "axes", why))
    elif not facts.is_rollout and any(FieldAxes.of_map(field).names for field in stored):
        why = "the model gets maps, with their time steps and levels as channels"
        settings.append(Setting("layout", "axes", why))
    elif facts.layout is not None:
        settings.append(_layout(facts))
    if facts.kind != "tokens":
        settings.append(_normalization(facts))
    if facts.task == "classification" and facts.imbalance >= UNEVEN and all(facts.counts):
        settings.append(
            Setting("balance", "sqrt", f"{_spread(facts)}: oversamples rare classes", False)
        )
    return Block("data", tuple(settings))


def _held_out(facts: Facts) -> list[Setting]:
    """Return the settings `validation` and `test`, commented out if there is no such split."""
    selects = "selects the best checkpoint; never trained on"
    if facts.validation is None and facts.test is not None:
        return [Setting("test", facts.test, selects)]
    if facts.validation is None:
        why = "none found, and training metrics are optimistic; see mpidl shard --split 0.9,0.1"
        return [Setting("validation", "FOLDER", why, active=False)]
    why = "evaluated once, after training, on the best checkpoint"
    if facts.test is None:
        why += "; see mpidl shard --split 0.8,0.1,0.1 --split-names train,validation,test"
    return [
        Setting("validation", facts.validation, selects),
        Setting("test", facts.test or "FOLDER", why, active=facts.test is not None),
    ]


def _names(facts: Facts) -> list[Setting]:
    """Return the `feature` and `label` settings if the dataset has several candidate fields."""
    settings = []
    inputs = [*facts.features, *facts.constants]
    for key, chosen in (("feature", inputs), ("label", [*facts.labels])):
        others = [n for n, f in facts.manifest.fields.items() if f.role == key and n not in chosen]
        odd = [n for n in chosen if facts.manifest.fields[n].role != key]
        if len(chosen) > 1:
            why = "these fields are concatenated along the channel axis"
            if key == "feature" and facts.constants:
                why += f"; constant over the grid: {', '.join(facts.constants)}"
            settings.append(Setting(key, list(chosen), why))
        elif chosen and (others or odd):
            settings.append(Setting(key, next(iter(chosen)), "as requested"))
    return settings


def _layout(facts: Facts) -> Setting:
    field = next(field for field in facts.features.values() if len(field.shape) == 2)
    rows, columns = field.shape
    if facts.layout == "image":
        why = f'{rows} x {columns} looks like a gray image; "series": {rows} steps of {columns}'
    else:
        why = f'{rows} steps of {columns} channel(s); use "image" if the axes are rows and columns'
    return Setting("layout", facts.layout, why)


def _normalization(facts: Facts) -> Setting:
    if facts.is_bytes and not facts.constants:
        return Setting(
            "normalize", "field", "8-bit values: one mean and standard deviation for all channels"
        )
    if facts.kind == "vector":
        why = "standardize each column separately; one-hot columns stay 0 and 1"
        return Setting("normalize", "channel", why)
    return Setting("normalize", "channel", "channels may have different units and scales")


def _spread(facts: Facts) -> str:
    """Describe the class imbalance."""
    known = [count for count in facts.counts if count]
    return f"classes have {min(known):,} to {max(known):,} samples"


def suggest_task(facts: Facts) -> Block:
    settings = [Setting("name", facts.task, _why_task(facts))]
    if facts.task == "classification" and facts.classes >= 100:
        settings.append(
            Setting(
                "top_k", 5, f"also report top-5 accuracy, as is usual for {facts.classes} classes"
            )
        )
    if facts.task == "classification" and facts.imbalance < UNEVEN and _is_wide_table(facts):
        why = "few rows for so many columns: the loss shows overfitting earlier than the accuracy"
        settings.append(Setting("best", "loss", why))
    if facts.task == "rollout":
        settings += _rollout(facts)
    if facts.task == "segmentation" and facts.ignore >= 0:
        classes = len(facts.counts)
        settings += [
            Setting("ignore", facts.ignore, "mask value of unlabeled pixels"),
            Setting("classes", classes, f"class ids are 0 to {classes - 1}"),
        ]
    return Block("task", tuple(settings))


def _is_wide_table(facts: Facts) -> bool:
    """Return whether a table with held-out data has few rows for its number of columns."""
    is_table = facts.kind == "vector" and all(field.columns for field in facts.features.values())
    is_wide = facts.elements >= WIDE and facts.samples < WIDE * facts.elements
    return is_table and is_wide and bool(facts.validation or facts.test)


def _rollout(facts: Facts) -> list[Setting]:
    frames, *frame = facts.trajectory
    settings = []
    if frames >= 3:
        why = "autoregressive steps per sample: more are slower, but reduce drift"
        settings.append(Setting("steps", 2, why))
    static = [name for name in facts.constants if lacks_time(facts.manifest.fields[name])]
    if static:
        settings.append(Setting("static", static, "parameters: given, and not predicted"))
    if forcings := [name for name in facts.constants if name not in static]:
        why = "numbers or vectors for each step: given, and not predicted"
        settings.append(Setting("forcings", forcings, why))
    shapes = [feature.shape for feature in facts.features.values()]
    ambiguous = len(frame) == 2 or len(shapes) > 1 or facts.frame_axes != max(1, len(frame) - 1)
    if ambiguous and len(set(shapes)) == 1:  # fields of different shapes show their common grid
        why = f"number of spatial axes in frames of shape {tuple(frame)}"
        if facts.named_frame_axes is None:
            why += ": a guess, which --axes of mpidl index or shard decides"
        settings.append(Setting("dimensions", facts.frame_axes, why))
    return settings


def _why_task(facts: Facts) -> str:
    # The configuration is never encrypted, so it must not reveal the columns of encrypted data.
    may_name = "label" in facts.labels and not current_operation().encrypted_inputs
    columns = (facts.manifest.plan or OPEN).label_columns if may_name else ()
    label = ", ".join(map(repr, columns or facts.labels))
    if facts.task == "regression":
        if facts.look_like_classes:
            return f"{label}: floats with few integer values; shard classes as integers"
        return f"{label}: continuous target"
    if facts.task == "rollout":
        frames = facts.trajectory[0]
        return f"trajectories of {frames} frames {facts.shape}: the next frame is the target"
    if facts.task == "language_model":
        return "tokens without a label: the next token is the target"
    if facts.task == "segmentation":
        return f"{label}: a class for each pixel of the input"
    if facts.task == "classification" and facts.classes * 5 > facts.samples:
        return (
            f"{label}: {facts.classes:,} classes; for a continuous target, shard with --real-labels"
        )
    return f"{label}: one of {facts.classes:,} classes" if facts.classes else f"{label}: as asked"


def suggest_loss(facts: Facts) -> Block | None:
    """Return [loss] if an alternative to the task's default loss may work better."""
    if facts.task in ("regression", "rollout"):
        why = "the default is mse; huber is more robust to outliers"
        if facts.has_field_targets:
            why = "the default is mse; relative_l2 weights fields of different magnitude equally"
        name = "relative_l2" if facts.has_field_targets else "huber"
        return Block("loss", (Setting("name", name, why, active=False),))
    if facts.task == "multilabel":
        return _suggest_positives(facts.positives)
    known = [count for count in facts.counts if count]
    if facts.imbalance < UNEVEN or len(known) < len(facts.counts):
        return None
    what = "pixels" if facts.task == "segmentation" else "samples"
    why = f"classes have {min(known):,} to {max(known):,} {what}: class weights compensate for this"
    settings = [Setting("name", "cross_entropy", why, active=False)]
    if len(known) <= LISTED:
        weights = class_weights(facts.counts)
        settings.append(
            Setting("class_weights", weights, "samples / (classes x samples of the class)", False)
        )
    return Block("loss", tuple(settings))


def _suggest_positives(shares: tuple[float, ...]) -> Block | None:
    """Suggest `pos_weight` if some label is rare."""
    if not shares or not 0 < min(shares) < 1 / (1 + UNEVEN) or max(shares) == 1:
        return None
    weights = [float(f"{(1 - share) / share:.4g}") for share in shares]
    why = f"{100 * min(shares):.2g} % of the samples have the rarest label: pos_weight compensates"
    settings = [Setting("name", "bce", why, active=False)]
    if len(weights) <= LISTED:
        settings.append(
            Setting("pos_weight", weights, "negatives / positives of each label", False)
        )
    return Block("loss", tuple(settings))


def class_weights(counts: tuple[int, ...]) -> list[float]:
    """Return inverse-frequency class weights whose mean over all samples is 1."""
    total = sum(counts)
    return [float(f"{total / (len(counts) * count):.4g}") for count in counts]


def suggest_augmentation(facts: Facts) -> Block | None:
    """Return [augment] for images and spatial fields."""
    if facts.kind != "image" or min(facts.shape[:2]) < 8 or facts.is_rollout:
        return None
    if facts.task == "regression":
        if not facts.has_field_targets:
            why = "enable only if flipping an image does not change its target"
            return Block("augment", (Setting("flip", {"horizontal": 0.5}, why, active=False),))
        why = "enable only for periodic, translation-invariant problems"
        return Block("augment", (Setting("roll", {}, why, active=False),))
    padding = max(1, min(facts.shape[:2]) // 8)
    mode = "reflect" if facts.has_field_targets else "zero"
    shift = Setting(
        "crop",
        {"padding": padding, "mode": mode},
        f"shifts by up to {padding} pixels do not change the class",
        active=facts.is_bytes,
    )
    return Block("augment", (shift, _flip(facts)))


def _flip(facts: Facts) -> Setting:
    value = {"horizontal": 0.5}
    words = [name.lower() for name in facts.class_names]
    if any(side in name for side in FLIPPED for name in words):
        return Setting(
            "flip", value, "disabled: a flip would swap the left and right classes", False
        )
    if words and all(len(name) == 1 for name in words):
        return Setting("flip", value, "disabled: a flip changes letters and digits", False)
    if not facts.is_bytes or facts.shape[2] != 3:
        return Setting(
            "flip", value, "enable only if a flipped sample is still valid; not for text", False
        )
    return Setting("flip", value, "random horizontal flips suit photographs; remove for text")
