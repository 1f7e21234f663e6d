"""Seeded simulations for `ShardWriter`, whose samples do not depend on the number of ranks."""

import re
from contextlib import contextmanager

import numpy as np

from mpidl.data import FieldPart, Reader, ShardWriter
from mpidl.data.prepare import writer as split_writer
from mpidl.data.storage.hdf5 import open_file
from mpidl.data.writing import choice, journal, spool, store
from mpidl.data.writing.direct import buffered, layout

DIRECT = 1000  # the seeds from here on have samples of several pages, which can be written directly


def draw_boxes(rng, shape, cuts):
    """Return boxes that cover a shape exactly. Some may be empty."""
    boxes = [[slice(0, size) for size in shape]]
    for _ in range(cuts):
        box = boxes.pop(rng.integers(len(boxes)))
        axis = rng.integers(len(shape))
        middle = int(rng.integers(box[axis].start, box[axis].stop + 1))
        for span in (slice(box[axis].start, middle), slice(middle, box[axis].stop)):
            boxes.append([*box[:axis], span, *box[axis + 1 :]])
    return list(map(tuple, boxes))


def find_selections(messages):
    """Return the --sel and --isel options that messages recommend."""
    return " ".join(dict.fromkeys(re.findall(r"--i?sel \w+=[-\d:,]+", messages)))


def read_dataset(folder):
    with Reader(folder) as reader:
        return reader.read([(0, len(reader))]), reader.manifest


class Simulation:
    """Each step gives one decomposed sample, or up to three samples of single ranks."""

    def __init__(self, seed, to_device=np.asarray):
        rng = np.random.default_rng(seed)
        self.seed = seed
        self._to_device = to_device
        self.has_parts = seed % 2 == 0
        self.steps = int(rng.integers(8, 14))
        self.commits = {step for step in range(1, self.steps + 1) if rng.random() < 0.5} | {3}
        self.compression = "gzip" if seed % 5 == 3 else None
        self._limits = [
            (spool, "SHARD_BYTES", int(rng.choice([500, 1500, 1 << 20]))),
            (spool, "BLOCK_BYTES", int(rng.choice([100, 1000]))),
            (store, "MERGE_BYTES", int(rng.choice([900, 1 << 20]))),
            (journal, "FRAME_BYTES", int(rng.choice([150, 1 << 20]))),
            (split_writer, "MAX_CHUNK_BYTES", int(rng.choice([60, 1 << 20]))),
        ]
        self.shape = (2, 5, 6)
        if seed >= DIRECT:
            self.shape = (2, 67, 61)
            self.compression = None
            threshold = int(rng.choice([30_000, 30_000, 100_000]))  # one sample, or several
            self._limits = [
                (spool, "SHARD_BYTES", int(rng.choice([130_000, 1 << 20]))),
                (split_writer, "MAX_CHUNK_BYTES", int(rng.choice([5000, 9000]))),
                (choice, "DIRECT_BYTES", threshold),
                (buffered, "STEP_BYTES", 50_000),
                (layout, "GROUP_BYTES", threshold),
                (layout, "HELD_BYTES", int(rng.choice([0, 1000]))),
                (choice, "SMALL_COMMIT_BYTES", int(rng.choice([0, 60_000, 60_000, 110_000]))),
            ]

    @contextmanager
    def small_limits(self):
        before = [(module, name, getattr(module, name)) for module, name, _ in self._limits]
        try:
            for limit in self._limits:
                setattr(*limit)
            yield
        finally:
            for limit in before:
                setattr(*limit)

    def draw_step(self, rng, step):
        count = 1 if self.has_parts else int(rng.integers(step == 0, 4))
        u = rng.normal(step, 2, (count, *self.shape)) + np.array([0, 100])[:, None, None]
        return {
            "u": u.astype(np.float32),
            "label": rng.integers(0, 3, count),
            "number": 10 * step + np.arange(count),
        }

    def run(self, folder, context, after_step=lambda step: None, **changes):
        rng = np.random.default_rng(self.seed)
        options = {"comm": context, "append": True, "compression": self.compression}
        options |= changes
        with self.small_limits(), ShardWriter(folder, **options) as writer:
            writer.describe(axes={"u": ("variable", "y", "x")}, others="number")
            saved = next(iter(writer.resume(all_ranks=True)), {})  # all ranks share the generator
            rng.bit_generator.state = saved.get("generator", rng.bit_generator.state)
            for step in range(saved.get("step", 0), self.steps):
                self.append(writer, self.draw_step(rng, step), step, context)
                if step + 1 in self.commits:
                    writer.commit(step=step + 1, generator=rng.bit_generator.state)
                after_step(step + 1)

    def append(self, writer, batch, step, context):
        rng = np.random.default_rng([self.seed, step])
        if not self.has_parts:
            is_local = rng.integers(context.size, size=len(batch["u"])) == context.rank
            writer.append({n: self._to_device(array[is_local]) for n, array in batch.items()})
            return
        sample = {name: array[0] for name, array in batch.items()}
        boxes = [
            b for b in draw_boxes(rng, self.shape, 5) if rng.integers(context.size) == context.rank
        ]
        parts = [FieldPart(self._to_device(sample["u"][box]), box, self.shape) for box in boxes]
        writer.append_parts(sample, u=parts)

    def expect(self, steps):
        rng = np.random.default_rng(self.seed)
        batches = [self.draw_step(rng, step) for step in range(steps)]
        return {name: np.concatenate([batch[name] for batch in batches]) for name in batches[0]}

    def check(self, folder, steps=None):
        """Compare a dataset with the first `steps` steps; by default, with any whole commits."""
        stored, manifest = read_dataset(folder)
        if steps is None:
            counts = {len(self.expect(n)["u"]): n for n in {*self.commits, self.steps}}
            steps = counts[manifest.samples]
        order = slice(None) if self.has_parts else np.argsort(stored["number"])
        np.testing.assert_equal({n: a[order] for n, a in stored.items()}, self.expect(steps))
        u = stored["u"].astype(np.float64)
        field = manifest.fields["u"]
        np.testing.assert_allclose(field.statistics.channel_stds, u.std(axis=(0, 1, 2)), 1e-10)
        np.testing.assert_allclose(field.by_level.values[1].ravel(), u.mean(axis=(0, 2, 3)), 1e-10)
        assert field.extent == (u.min(), u.max())
        assert manifest.fields["label"].classes == stored["label"].max() + 1
        return stored

    def check_finished(self, folder):
        stored = self.check(folder, self.steps)
        numbers = []
        for path in sorted(folder.rglob("*.h5")):
            with open_file(path) as file:
                numbers += file["number"][:].tolist()
                assert (file["u"][-1] == stored["u"][len(numbers) - 1]).all()
        assert numbers == stored["number"].tolist()
