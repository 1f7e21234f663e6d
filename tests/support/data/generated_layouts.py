"""Draws an HDF5 layout from a seed, with the samples that plain h5py slices give."""

import csv
from dataclasses import dataclass

import numpy as np

from mpidl.data.storage.hdf5 import h5py

CONTAINERS = ("rows", "rows in groups", "group", "file", "listed arrays", "listed rows", "separate")
ELEMENTS = ("plain", "plain", "plain", "member", "members", "complex")
LABELS = ("class", "real", "one-hot", "string")
CLASSES = ["ant", "bee", "cat"]


@dataclass
class GeneratedLayout:
    """The arguments of `index` and `shard`, and (x, y) by (file, group, row, first step)."""

    arguments: list
    samples: dict


def draw_layout(seed):
    """Write the files of a layout into the working directory."""
    return _Writer(seed).write()


class _Writer:
    def __init__(self, seed):
        self.rng = rng = np.random.default_rng(seed)
        self.container = CONTAINERS[seed % len(CONTAINERS)]
        self.element = self.pick(ELEMENTS)
        self.label = self.pick(LABELS)
        self.dtype = self.pick(["<f4", ">f4", "<f8", "u1", ">i2"])
        self.has_rows = self.container not in ("group", "file", "listed arrays")
        self.is_listed = self.container.startswith("listed")
        self.frames = int(rng.integers(1, 4)) if rng.random() < 0.6 else 0
        self.stride = int(rng.integers(1, 3))
        self.has_timed_label = bool(self.frames) and self.label == "real" and not self.is_listed
        self.ahead = int(rng.integers(3)) if self.has_timed_label else 0
        axes = self.pick([["x"], ["y", "x"], ["y", "x", "channel"]])
        axes = axes if self.element in ("plain", "member") else axes[:2]
        self.axes = ["sample"] * self.has_rows + ["time"] * bool(self.frames) + axes
        if rng.random() < 0.5:
            rng.shuffle(self.axes)
        self.sizes = {"y": 3, "x": self.pick([4, 300]), "channel": 2, "time": 7}
        self.table = []

    def pick(self, choices):
        return choices[self.rng.integers(len(choices))]

    def store(self, path, name, values):
        options = self.pick([{}, {}, {"compression": "gzip"}, {"compression": "lzf"}, None])
        if options is None or not values.ndim:
            options = {}
        elif options or self.rng.random() < 0.5:
            options["chunks"] = tuple(int(self.rng.integers(n // 3, n)) + 1 for n in values.shape)
        with h5py.File(path, "a") as file:
            file.create_dataset(name, data=values, **options)

    def draw_inputs(self):
        shape = [self.sizes[axis] for axis in self.axes]
        a, b = self.rng.integers(100, size=(2, *shape)).astype(self.dtype)
        if self.element == "complex":
            return (a + 1j * b).astype("c8")
        return a if self.element == "plain" else np.rec.fromarrays([a, b], names="a,b")

    def draw_labels(self):
        shape = [self.sizes["sample"]] * self.has_rows + [self.sizes["time"]] * self.has_timed_label
        classes = self.rng.integers(3, size=shape)
        if self.label == "real":
            return np.asarray(classes + 0.25)
        if self.label == "string" and (self.has_rows or self.is_listed):
            return np.asarray(np.array(CLASSES, "S")[classes])
        return np.eye(3)[classes] if self.label == "one-hot" and not self.is_listed else classes

    def write(self):
        has_groups = self.container in ("rows in groups", "group", "listed arrays")
        files = [f"x{n}.h5" for n in range(3 if self.container == "file" else self.pick([1, 2]))]
        may_vary = has_groups and "channel" not in self.axes
        samples = {}
        for number, path in enumerate(files):
            for group in [f"runs/r{5 * n + number}" for n in range(3)] if has_groups else [""]:
                self.sizes["sample"] = int(self.rng.integers(3, 6))
                self.sizes["time"] = int(self.rng.integers(6, 9)) if may_vary else 7
                self.store(path, f"{group}/u", self.draw_inputs())
                labels = self.draw_labels()
                if not self.is_listed:
                    target = path.replace("x", "y") if self.container == "separate" else path
                    self.store(target, f"{group}/v", labels)
                samples |= self.slice_samples(path, group, labels)
        arguments = self.list_arguments(files, "runs/*/" * has_groups)
        if self.rng.random() < 0.5:
            arguments += ["--split", "0.6,0.4"]
        return GeneratedLayout(arguments, samples)

    def slice_samples(self, path, group, labels):
        samples = {}
        steps = range(0, self.sizes["time"] - self.frames - self.ahead + 1, self.stride)
        for row in range(self.sizes["sample"] if self.has_rows else 1):
            label = labels[row] if self.has_rows else labels[()]
            label = label.decode() if isinstance(label, bytes) else label
            self.table.append([path, group.rpartition("/")[2], row, label])
            for step in steps if self.frames else [0]:
                key = {"sample": row, "time": slice(step, step + self.frames)}
                with h5py.File(path) as file:
                    x = file[f"{group}/u"][tuple(key.get(axis, slice(None)) for axis in self.axes)]
                if self.has_timed_label:
                    y = label[step + self.frames - 1 + self.ahead]
                else:
                    y = label.argmax() if np.ndim(label) else label
                samples[path, group, row, step] = self.convert(x), y
        return samples

    def convert(self, x):
        axes = [axis for axis in self.axes if axis != "sample"]
        x = x.transpose(
            np.argsort([{"time": 0, "channel": 2}.get(a, 1) for a in axes], kind="stable")
        )
        if self.element == "complex":
            return np.stack([x.real, x.imag], -1)
        if self.element == "members":
            return np.stack([x["a"], x["b"]], -1)
        return x["a"] if self.element == "member" else x

    def list_arguments(self, files, prefix):
        feature = "u/a" if self.element == "member" else "u"
        options = ["--axes", f"{feature[-1]}={','.join(self.axes)}"]
        if self.container in ("group", "file"):
            options += ["--sample-per", self.container]
            prefix = prefix if self.element != "plain" else self.pick([prefix, ""])
        names = [prefix + feature, prefix + "v"]
        if self.is_listed:
            with open("list.csv", "w", newline="") as file:
                self.rng.shuffle(self.table)
                csv.writer(file).writerows([["path", "run", "at", "v"], *self.table])
            files = [*files, "list.csv"]
            names = [
                f"{{path}}:{feature}[{{at}}]" if self.has_rows else "runs/{run}/" + feature,
                "v",
            ]
        elif self.container == "separate":
            files = [*files, *(path.replace("x", "y") for path in files)]
        if self.label in ("one-hot", "class"):
            options += ["--read", "v=class"]
        if self.has_timed_label:
            options += ["--axes", "v=" + "sample," * self.has_rows + "time"]
        if self.frames:
            options += f"--frames {self.frames} --ahead {self.ahead} --stride {self.stride}".split()
        return [*files, "--feature", names[0], "--label", names[1], *options]
