"""The section `[data]`: stored datasets, custom datasets, and how they are read."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from msgspec import Meta, field
from msgspec.structs import replace

from mpidl.data.custom.names import is_custom_dataset, is_object_name, names_dataset
from mpidl.data.storage.locations import has_secret
from mpidl.errors import ConfigError
from mpidl.options import Place, Positive, Rate, Section
from mpidl.own.allowed import DATA_CODE_KEYS, find_code, is_agreed
from mpidl.own.code import Code

Split = Literal["validation", "test"]
MAX_WORKERS = 1024
# Stored only if they are set, so that earlier releases can read the settings of other runs
CUSTOM_KEYS = (
    *(f"{key}_args" for key in DATA_CODE_KEYS),
    *("collate", "workers", "ragged", "channels", "source", "code"),
)
_versions: dict[tuple[str, str], Code] = {}  # the code that was read, by name and checksum


class DataConfig(Section, frozen=True):
    """The data sets and how they are read.

    Attributes:
        train: Folder made by `mpidl shard` or `mpidl index`, or a list of several with the same
            fields, which are mixed; a custom dataset, "data.py:Molecules"
            (docs/reference/datasets.md); or the number of samples of a job that has no data.
        weights: Share of each data set in an epoch, in the order of train; by default by size.
        balance: "classes": each class equally often; "sqrt": by the square root of its samples;
            "none": as the data are. With weights: within each data set.
        epoch_samples: Samples of an epoch; by default as many as there are.
        validation: Validation dataset, evaluated after each epoch. Selects `best.h5` (the lower
            loss breaks a tie) and drives early stopping and the plateau schedule.
        test: Test dataset, evaluated once, after training, on the best checkpoint, unless it is
            the validation dataset. If data.validation is not set, data.test takes its role.
        feature: The field that is the input, or a list of fields that are joined along their
            channels; where there is only one, that.
        label: The field that is the label, or a list of fields of a regression or a multilabel
            task; where there is only one, that.
        layout: What samples (a, b) are: "image", gray with height and width, or "series", steps of
            several channels; "auto": what the model takes. Kept in checkpoints.
        normalize: Which statistics of the data set normalize inputs: of each "channel" (or column
            of a table), of the whole "field", or "auto": of channels for real numbers, of fields
            for bytes.
        mean: Normalization of inputs, (x - mean) / std; by default from the manifest.
        std: See mean.
        exact: Fields that a model with several inputs gets without normalization. By default these
            are masks, and integers that the model accepts as such, except 8-bit images.
        legacy_inputs: Prepare inputs as 0.3.0 did: normalize the masks and integers of a model with
            several inputs, and subtract the first channel's mean if only std is set. By default a
            run follows the checkpoint that it resumes or takes its weights from.
        shuffle: Draw a new order in every epoch, from (seed, epoch).
        window_bytes: How much of the data set all ranks together hold in memory; smaller data is
            read once and kept.
        driver: "posix": each rank opens the files it needs; "mpio", "mpio-collective": all ranks
            open one shared file together (parallel h5py); "auto": mpio for a shared file, else
            posix.
        verify: Check the SHA-256 of every shard at the start, shards divided among the ranks (1 to
            2 GB/s a rank); of files in place where `mpidl index --checksum` stored one.
        train_args: Keyword arguments of the class or function that data.train names.
        validation_args: Keyword arguments of the class or function that data.validation names.
        test_args: Keyword arguments of the class or function that data.test names.
        collate: Function that joins a list of samples into the batch of a custom step,
            "data.py:collate". Default: the dataset's `collate` method, else PyTorch's default.
        collate_args: Further keyword arguments of data.collate, or those of its constructor if it
            is a class.
        workers: Processes per rank that read a custom dataset ahead; 0: the rank reads it itself.
            Results do not depend on it.
        ragged: How a custom step gets a stored field NAME of variable size. "pad": with zeros, plus
            NAME_lengths and NAME_mask; "concatenate": plus NAME_lengths, NAME_offsets, NAME_batch.
        channels: Whether the images or volumes of a custom dataset without a custom step have their
            channels "first" or "last"; "auto": first for tensors and for models of your own.
        source: The dataset object of which `mpidl.fit` has stored a copy in data.train. Set
            automatically.
        code: SHA-256 of the code that this section names, by setting. Set automatically.
    """

    train: str | tuple[str, ...]
    weights: tuple[Annotated[float, Meta(gt=0)], ...] | None = None
    balance: Literal["none", "classes", "sqrt"] = "none"
    epoch_samples: Positive | None = None
    test: str | None = None
    feature: str | tuple[str, ...] | None = None
    label: str | tuple[str, ...] | None = None
    layout: Literal["auto", "image", "series"] = "auto"
    normalize: Literal["auto", "channel", "field"] = "auto"
    mean: float | None = None
    std: Rate | None = None
    shuffle: bool = True
    window_bytes: Positive = 1 << 30
    driver: Literal["auto", "posix", "mpio", "mpio-collective"] = "auto"
    verify: bool = True
    validation: str | None = None
    exact: tuple[str, ...] | None = None
    legacy_inputs: bool | None = None
    train_args: dict[str, Any] = field(default_factory=dict)
    validation_args: dict[str, Any] = field(default_factory=dict)
    test_args: dict[str, Any] = field(default_factory=dict)
    collate: str | None = None
    collate_args: dict[str, Any] = field(default_factory=dict)
    workers: Annotated[int, Meta(ge=0, le=MAX_WORKERS)] = 0
    ragged: Literal["pad", "concatenate"] = "pad"
    channels: Literal["auto", "first", "last"] = "auto"
    source: str | None = None
    code: dict[str, str] = field(default_factory=dict)

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """Read the section, and add the checksums of the code that it names. Execute no code.

        Code that has a checksum already is looked for only when it is opened, so a trained model
        loads without the file of its dataset.
        """
        section, checksums = super().read(tree, place), {}
        for key, name in section.code_names.items():
            checksums[key] = section.code.get(key, "")
            if not checksums[key] or is_agreed():
                checksums[key] = section.find(key, name).sha256
        return replace(section, code=checksums)

    @property
    def code_names(self) -> dict[str, str]:
        """Return the settings of this section that name code, with their values."""
        values = {key: getattr(self, key) for key in DATA_CODE_KEYS} | {"train": self.folders[0]}
        return {key: name for key, name in values.items() if names_dataset(name)}

    def find(self, key: str, name: str) -> Code:
        """Return the code that a setting names, in the version of its checksum.

        Raises:
            ConfigError: The code is missing or has changed, or the user has not allowed it.
        """
        checksum = self.code.get(key, "")
        code = _versions.get((name, checksum)) or find_code(name, checksum, f"data.{key}")
        _versions[name, code.sha256] = code
        return code

    def to_tree(self) -> dict[str, Any]:
        """Return the settings, without the unused ones of custom datasets."""
        defaults = DataConfig(self.train)
        unused = {key for key in CUSTOM_KEYS if getattr(self, key) == getattr(defaults, key)}
        return {key: value for key, value in super().to_tree().items() if key not in unused}

    @property
    def splits(self) -> dict[str, str]:
        """Return the (first) training dataset and the held-out datasets by their settings."""
        return {"train": self.folders[0], **{str(k): v for k, v in self.held_out.items()}}

    @property
    def custom_splits(self) -> dict[str, str]:
        """Return the `splits` that are custom datasets."""
        return {key: name for key, name in self.splits.items() if is_custom_dataset(name)}

    @property
    def stored(self) -> tuple[str, ...]:
        """Return the locations of the stored datasets: for training, then the held-out ones."""
        places = *self.folders, *self.held_out.values()
        return tuple(place for place in places if not is_custom_dataset(place))

    @property
    def folders(self) -> tuple[str, ...]:
        """The training data sets."""
        return (self.train,) if isinstance(self.train, str) else self.train

    @property
    def held_out(self) -> dict[Split, str]:
        """Return the datasets that are not trained on. The first one selects the model."""
        is_same = (self.test, self.test_args) == (self.validation, self.validation_args)
        test = None if is_same else self.test
        splits: dict[Split, str | None] = {"validation": self.validation, "test": test}
        return {split: folder for split, folder in splits.items() if folder}

    @property
    def selection_split(self) -> Split:
        """Return the name of the split that is evaluated after each epoch."""
        return "validation" if self.validation else "test"

    def check(self, place: Place) -> None:
        """Refuse secrets, lists that do not fit, and draws that need a shuffle."""
        folders = self.folders
        held_out = {split: (folder,) for split, folder in self.held_out.items()}
        for key, places in (("train", folders), *held_out.items()):
            if any(map(has_secret, places)):
                raise ConfigError(
                    "a URL with a password or a query would be shown in messages and checkpoints",
                    setting=place.name(key),  # the text of --set has the secret
                    remedy="remove it from the URL, and write it to a file that fsspec reads: "
                    "~/.config/fsspec/conf.json (see docs/how-to/clusters.md)",
                )
        if not folders or len(set(folders)) < len(folders):
            raise place.error(
                "data.train lists no data set, or one twice", "train", remedy="name each once"
            )
        self._check_custom(place)
        if self.weights is not None and len(self.weights) != len(folders):
            raise place.error(
                f"data.weights has {len(self.weights)} entries for {len(folders)} data set(s) in "
                "data.train",
                "weights",
                remedy="give one weight for each data set",
            )
        drawn = [k for k in ("weights", "epoch_samples") if getattr(self, k) is not None]
        drawn += ["balance"] if self.balance != "none" else []
        if drawn and not self.shuffle:
            raise place.error(
                f"data.{drawn[0]} draws samples in a random order, but data.shuffle is false",
                drawn[0],
                remedy=f"set data.shuffle = true, or remove data.{drawn[0]}",
            )

    def _check_custom(self, place: Place) -> None:
        """Reject settings that contradict a custom dataset, or that need one."""
        if len(self.folders) > 1 and any(map(is_custom_dataset, self.folders)):
            what = "data.train cannot mix a custom dataset with other datasets"
            remedy = "join them in one dataset, such as a ConcatDataset, or run 'mpidl shard' on it"
            raise place.error(what, "train", remedy=remedy)
        if self.collate and not (names_dataset(self.collate) or is_object_name(self.collate)):
            what = f"data.collate must name a function, but is {self.collate!r}"
            raise place.error(what, "collate", remedy='write it as "data.py:collate"')
        for key in DATA_CODE_KEYS:
            if getattr(self, f"{key}_args") and key not in self.code_names:
                what = f"data.{key}_args is set, but data.{key} does not name a class or function"
                raise place.error(what, f"{key}_args", remedy=f"remove data.{key}_args")
        if "train" in self.custom_splits and self.balance != "none":
            what = "data.balance needs the labels of a stored dataset, and data.train is custom"
            remedy = f"store it with 'mpidl shard {self.folders[0]}', or remove data.balance"
            raise place.error(what, "balance", remedy=remedy)
        if self.workers and not (self.custom_splits or self.source):
            place.note("data.workers has no effect: threads read stored datasets")
