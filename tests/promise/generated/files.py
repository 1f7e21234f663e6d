"""Draws input files, and the options that read them. Names are often words that mpidl knows."""

from dataclasses import dataclass, field, replace
from pathlib import Path

import h5py
import numpy as np

from mpidl.data.sources.axes import NAMES
from mpidl.data.sources.layout.places import PLACE_NAMES
from mpidl.data.sources.source import LABEL_NAMES
from mpidl.importers.common.array_files import PARTS
from mpidl.importers.common.series.order import CLOCKS
from tests.promise.generated.rank import save_arrays
from tests.roundtrip.dialects import Dialect, draw_dialect, write_table
from tests.roundtrip.truth import draw_truth, weighted
from tests.support.data.generated_layouts import draw_layout

# Each group is equally likely. The last one has no meaning for mpidl.
WORDS = (
    PLACE_NAMES,
    sorted(LABEL_NAMES),
    CLOCKS,
    sorted(word for words in PARTS.values() for word in words),
    ("split", "id", "key", "name", "features", "value", "sample", "x", "weight"),
    ("u", "flux", "rain", "signal", "energy", "tilt", "porosity", "ozone"),
)
DIMENSIONS = {axis: [name for name in NAMES if NAMES[name] == axis] for axis in NAMES.values()}
DIMENSIONS["other"] = ["probe", "bin", "mode", "slot", "plate"]
SIZES = {"time": 5, "y": 6, "x": 8, "channel": 3, "other": 4, "sample": 2}
SAMPLE_AXES = (
    *([], ["channel"], ["other"], ["x"], ["time", "channel"], ["y", "x"], ["y", "x", "channel"]),
    *(["channel", "y", "x"], ["time", "y", "x"], ["time", "y", "x", "channel"]),
)


@dataclass
class Inputs:
    """Files in the working directory.

    Attributes:
        options: Arguments of `index` if `can_index`, and otherwise of `shard`.
        label: The name of the label, if `fit` can read the files without further options.
        axes: The number of axes of the feature in a sample; 0 if it is unknown.
    """

    paths: list
    options: list = field(default_factory=list)
    can_index: bool = False
    label: str = ""
    axes: int = 0
    is_table: bool = False


def draw_names(rng, count, taken=()):
    names = []
    while len(names) < count:
        name = rng.choice(WORDS[-1] if rng.random() < 0.5 else rng.choice(WORDS))
        if name not in (*names, *taken):
            names.append(name)
    return names


def draw_table(rng):
    """Write a table of the round-trip test, as one file or as several."""
    is_series = rng.random() < 0.5
    truth = draw_truth(rng, large=False)
    while not 30 < len(truth.label.values) < 300 or (is_series and not truth.of_kind("time")):
        truth = draw_truth(rng, large=False)
    renamed = [c for c in truth.columns[:8] if c.kind != "time" and rng.random() < 0.3]
    taken = [column.name for column in truth.columns]
    for column, name in zip(renamed, draw_names(rng, len(renamed), taken), strict=True):
        column.name = name
    if truth.key and rng.random() < 0.7:
        truth.key.name = rng.choice([n for n in PLACE_NAMES if n not in (c.name for c in renamed)])
    dialect = Dialect(",", time="%Y-%m-%d %H:%M")
    if rng.random() < 0.3:
        dialect = draw_dialect(rng, truth)
    paths = []
    count = 1 if dialect.above or dialect.below else rng.choice((1, 3))
    for number, stem in enumerate(draw_names(rng, count)):
        rows = np.array_split(np.arange(len(truth.label.values)), count)[number]
        columns = [replace(c, values=c.values[rows[0] : rows[-1] + 1]) for c in truth.columns]
        path = write_table(rng, replace(truth, columns=columns), replace(dialect), Path())
        paths.append(str(path.rename(stem + "".join(path.suffixes))))
    options = ["--label", truth.label.name, "--missing", "mean"]
    if is_series:
        options += ["--frames", "2", "--ahead", str(rng.randint(0, 1))]
        options += ["--read", f"{truth.key.name}=series"] if truth.key else []
    label = "" if is_series or count > 1 else truth.label.name
    return Inputs(paths, options, label=label, is_table=True)


def draw_hdf5_layout(rng):
    """Write the files of a layout that the tests of `index` generate."""
    arguments = draw_layout(rng.randrange(1 << 30)).arguments
    first = arguments.index("--feature")
    return Inputs(arguments[:first], arguments[first:], can_index=rng.random() < 0.5)


def draw_dimensions(rng, axes):
    """Return a name for each axis. The first names of a kind are its most usual ones."""
    names = []
    for axis in axes:
        unused = [name for name in DIMENSIONS[axis] if name not in names]
        names.append(rng.choice(unused[: rng.choice((2, None))]))
    return names


def draw_arrays(rng):
    """Write a feature, a label and further arrays, with or without names for their dimensions."""
    values = np.random.default_rng(rng.randrange(1 << 30))
    suffix = rng.choice((".npz", ".h5", ".h5", ".nc", ".nc"))
    axes = [weighted(rng, (4, "sample"), (3, "time"), (2, "other"), (2, "channel"))]
    inner = rng.choice(SAMPLE_AXES[1:3] if axes[0] == "channel" else SAMPLE_AXES)  # profiles
    axes += [axis for axis in inner if axis != "time" or axes[0] != "time"]
    dimensions = draw_dimensions(rng, axes)
    count = rng.randint(24, 40)
    shape = [count, *(SIZES[axis] for axis in axes[1:])]
    is_series = rng.random() < 0.3
    is_named = is_series or rng.random() < 0.75
    feature, extra = draw_names(rng, 2, [*dimensions, *([] if is_named else LABEL_NAMES)])
    (label,) = draw_names(rng, 1, [*dimensions, feature, extra]) if is_named else ["label"]
    labels = {"class": np.arange(count) % 3, "real": values.normal(size=count).astype("f4")}
    labels["one-hot"] = np.eye(3, dtype="f4")[labels["class"]]
    kind = rng.choice(("class", "class", "real", "real", "one-hot"))
    arrays = {
        feature: (dimensions, values.normal(size=shape).astype("f4")),
        label: ([dimensions[0], "kinds"][: labels[kind].ndim], labels[kind]),
    }
    if rng.random() < 0.5:
        arrays[extra] = dimensions[:1], 100 + values.permutation(count)
    if is_named and rng.random() < 0.2:  # numbered arrays, such as those of many sensors
        arrays |= {f"{extra}{n}": (dimensions[:1], values.normal(size=count)) for n in range(12)}
    stems = draw_names(rng, 1 if suffix == ".npz" else rng.choice((1, 1, 2)))
    paths = [stem + suffix for stem in stems]
    for path in paths:
        write_arrays(path, arrays)
    options = ["--feature", feature, "--label", label] if is_named else []
    if is_series and rng.random() < 0.5:  # a forecast of the feature
        options[3] = feature
    if is_series:
        options += ["--frames", "3", "--ahead", "1"]
    can_index = suffix != ".npz" and rng.random() < 0.5
    if suffix != ".nc" and not can_index and (len(axes) > 3 or rng.random() < 0.3):
        options += ["--axes", f"{feature}={','.join(['sample', *axes[1:]])}"]
    can_fit = len(paths) == 1 and not is_series and len(axes) < 4
    return Inputs(paths, options, can_index, label * can_fit, len(axes) - 1 + is_series)


def write_arrays(path, arrays):
    """Write arrays that are given with the names of their dimensions."""
    if path.endswith(".npz"):
        save_arrays(path, {name: values for name, (_, values) in arrays.items()})
    elif path.endswith(".h5"):
        with h5py.File(path, "w") as file:
            file.update({name: values for name, (_, values) in arrays.items()})
    else:
        import xarray

        xarray.Dataset(arrays).to_netcdf(path, engine="h5netcdf")
