"""The instructions for a trial's processes, and the events that they record as JSON lines."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

import msgspec

# "parameter" is the value before the step and "result" the value after it. "weights" are other
# tensors of a parameter's shape, such as an EMA. "saved" are the numbers in a checkpoint. "sum" and
# "counter" are the floats and integers of the user's loop, and "variable" is everything else.
# "held" has the variables at the time of a checkpoint that precedes the step.
ValueKind = Literal[
    "parameter",
    "result",
    "gradient",
    "batch",
    "generator",
    "rate",
    "optimizer",
    "scheduler",
    "scaler",
    "buffer",
    "weights",
    "saved",
    "sum",
    "counter",
    "variable",
    "held",
]
IN_DATASET = "the dataset"
IN_FORWARD = "the forward pass"
SAVED_BY_MPIDL = "State or callback"


class RandomPlan(msgspec.Struct, frozen=True):
    """Whether a job stores its generator states, or uses the stored ones.

    Attributes:
        folder: The directory of the states; empty to do neither.
        start: The step from which the job that uses them resumes; 0 to store them.
        is_in_epoch: That job must continue an epoch, so it keeps its own order for that epoch.
        draws_data: It draws its first batch without a DataLoader, and so needs the states as soon
            as it has loaded its checkpoint.
    """

    folder: str = ""
    start: int = 0
    is_in_epoch: bool = False
    draws_data: bool = False


class TrialPlan(msgspec.Struct, frozen=True):
    """What the processes of one job do.

    Attributes:
        mirror: The root of the trial's copy of the user's files.
        records: The directory for the recorded events.
        writable: The other directories in which the job may write.
        last_step: After this step, a rank waits to be killed.
        signal_step: After this step, a rank sends itself `signal`; 0 for never.
        seed: Seeds the global generators before the script does; 0 leaves them unseeded.
        is_entered: Whether an ancestor of the process has applied Landlock, or tried to.
    """

    mirror: str
    records: str
    writable: list[str]
    last_step: int
    signal_step: int = 0
    signal: int = 0
    seed: int = 0
    random: RandomPlan = RandomPlan()
    is_entered: bool = False


class ValueDigest(msgspec.Struct, array_like=True, frozen=True):
    """A checksum of a value, and a short linear projection of it, from which distances follow.

    Attributes:
        sketch: Float64 numbers; one for a scalar, and none for a value that is not numeric.
    """

    checksum: int
    sketch: bytes = b""

    @property
    def number(self) -> float:
        """Return the value of a scalar; 0 if it is not finite."""
        return float(memoryview(self.sketch).cast("d")[0]) if self.sketch else 0.0


Digests = dict[str, ValueDigest]


class LoadedBatch(msgspec.Struct, frozen=True):
    """A batch that a DataLoader returned while gradients were enabled.

    Attributes:
        loader: Identifies the loader by its dataset.
        is_first: The batch begins a pass over the dataset.
        indices: The indices of its samples; empty if they are not integers.
        fields: For each tensor of the batch, largest first, a checksum of each sample.
        size: Number of samples in the dataset; 0 if it is unknown.
        selection: A checksum of the indices of the `Subset`s within the dataset.
        is_share: A pass covers only a part of the dataset, as with `DistributedSampler`.
        has_replacement: The sampler draws with replacement.
        sampler: The class name of the sampler, or of a custom batch sampler.
    """

    loader: str
    is_first: bool
    indices: list[int]
    fields: list[list[int]]
    size: int = 0
    selection: int = 0
    is_share: bool = False
    has_replacement: bool = False
    sampler: str = ""


class ScriptStep(msgspec.Struct, tag=True):
    """One optimizer step of one rank.

    Attributes:
        size: Number of ranks that communicate; 0 if the script has initialized no backend.
        values: The digests by kind and name. The name of a parameter, or of its result or gradient,
            is its position in `names`. Variables are read before the step's first forward pass.
        samples: A checksum of each sample that the model has received.
        wrapping: How each parameter is distributed: "ddp", "bypassed" if its DDP wrapper was not
            called, "sharded", or "".
        traits: Any of "batch norm", "low precision", `SAVED_BY_MPIDL`, and the libraries that run
            the step: "lightning", "transformers" and "accelerate".
        observed: The generators whose calls were observed one by one, as `RandomDraw`s.
        signals: The stop signals that have a handler.
    """

    rank: int = 0
    size: int = 0
    values: dict[ValueKind, Digests] = {}
    names: list[str] = []
    samples: list[int] = []
    batches: list[LoadedBatch] = []
    wrapping: list[str] = []
    traits: set[str] = set()
    observed: list[str] = []
    signals: list[int] = []

    def __getitem__(self, kind: ValueKind) -> Digests:
        return self.values.get(kind, {})


class RandomDraw(msgspec.Struct, tag=True, frozen=True):
    """Random numbers that a rank has drawn for its samples, and where it did so."""

    rank: int
    place: str
    checksum: int


class TrialEvent(msgspec.Struct, tag=True, frozen=True):
    """Something that a process has done after `step` optimizer steps.

    Attributes:
        action: "read" or "write" a file that may be a checkpoint; "other write"; "load" a module's
            state; "blocked" for a write outside the trial; "halt" at the last step;
            "unconfined" if the kernel does not restrict the job's writes.
        place: The line of the script that caused a blocked write.
    """

    action: Literal["read", "write", "other write", "load", "blocked", "halt", "unconfined"]
    step: int
    pid: int
    path: str = ""
    place: str = ""


AnyRecord = ScriptStep | RandomDraw | TrialEvent
_DECODER: msgspec.json.Decoder[AnyRecord] = msgspec.json.Decoder(AnyRecord)


def append_record(folder: str, record: AnyRecord) -> None:
    """Append a record to this process's file."""
    with open(f"{folder}/{os.getpid()}", "ab") as file:
        file.write(msgspec.json.encode(record) + b"\n")


def read_new_records(folder: Path, offsets: dict[Path, int]) -> list[AnyRecord]:
    """Return the complete records after the byte `offsets` of the files, and advance these."""
    records = []
    for path in sorted(folder.iterdir()):
        with path.open("rb") as file:
            file.seek(offsets.get(path, 0))
            for line in file:
                if not line.endswith(b"\n"):
                    break
                records.append(_DECODER.decode(line))
                offsets[path] = offsets.get(path, 0) + len(line)
    return records
