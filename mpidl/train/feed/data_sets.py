"""Opens the datasets of a run, from their original location or from node-local copies."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import structs

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.comm.fault.flight import FOLDER
from mpidl.config import Config, DataConfig
from mpidl.config.sections import Split
from mpidl.data.admission import DataAccess, check_opened, readers_of, verify_datasets
from mpidl.data.loading.loader import Loader
from mpidl.data.loading.sampler import LaneSampler
from mpidl.data.loading.training import open_training
from mpidl.data.prepare.outliers import warn_of_overflows
from mpidl.data.schema.field import check_projections
from mpidl.data.schema.grid import StoredGrids
from mpidl.data.storage.locations import StageConfig, is_remote
from mpidl.data.storage.mixture import Mixture
from mpidl.data.storage.reader import Reader
from mpidl.data.storage.verification import ChecksumPolicy
from mpidl.errors import ConfigError
from mpidl.task import InputSpec

if TYPE_CHECKING:
    from mpidl.data.custom.reader import CustomReader
    from mpidl.data.staging.stage import Staging

LARGE_SAMPLE_BYTES = 32 << 20
SOURCE = "source"  # key of the dataset object that replaces a stored copy in training


class DataSets:
    """The training, validation and test datasets of a run. All methods are collective.

    Args:
        config: The `[data]` settings.
        copies: The `[stage]` settings, for copying datasets to node-local storage.
        access: Checks signatures and the access policy.
        custom: The open custom datasets, see `open_custom_readers`.
        verification: How the checksums of large datasets are verified; None: all at once.
        read_learned: Returns the grids of the resumed run or of `model.weights`, if any.

    Attributes:
        held_out: The readers that `open_held_out` has opened, by split.

    Raises:
        MpidlError: A dataset cannot be opened or copied; on all ranks.
    """

    def __init__(
        self,
        config: DataConfig,
        copies: StageConfig,
        access: DataAccess,
        context: Context,
        custom: Mapping[str, CustomReader] | None = None,
        verification: ChecksumPolicy | None = None,
        read_learned: Callable[[], StoredGrids | None] = lambda: None,
    ) -> None:
        self.config = config
        self.access = access
        self.context = context
        self._custom = custom or {}
        self._verification = verification
        self._read_learned = read_learned
        self._places = list(config.stored)  # of the stored datasets: training, then held-out
        self._staging = self._copy(copies) if copies.folder and config.stored else None
        if self._staging is None:
            with context.fail_together("looking for the datasets"):
                for place in self._places:
                    _check_local(place)
        self.held_out: dict[Split, Reader] = {}
        self.train = self._custom["train"] if "train" in self._custom else self._open_training()

    @property
    def test(self) -> Reader | None:
        """Return the reader of `data.test`, if it is open."""
        return self.held_out.get("test")

    @property
    def sample_hashes(self) -> dict[str, list[tuple[str, str]]]:
        """Return the hashes of the start-up comparison of the custom datasets, by split."""
        readers = self._custom.items()
        return {"train" if key == SOURCE else key: reader.sample_hashes for key, reader in readers}

    def _copy(self, copies: StageConfig) -> Staging:
        with self.context.fail_together("asking the policy"):
            for place in self._places if self.context.is_root else ():
                self.access.require_data(place)
        from mpidl.data.staging.stage import stage

        return stage(self._places, copies, self.context, verify=self.config.verify)

    def _folders(self) -> Sequence[str]:
        """Return the directory of each stored dataset: its node-local copy, if there is one."""
        return self._places if self._staging is None else [*map(str, self._staging.folders)]

    def _open_training(self) -> Reader | Mixture:
        data, context = self.config, self.context
        folders = tuple(self._folders()[: len(data.folders)])
        signed = verify_datasets(
            self.access, data.folders, context, verify=data.verify, copies=folders
        )
        reader = open_training(
            folders,
            context=context,
            driver=data.driver,
            verify=data.verify,
            verification=self._verification,
            signed=any(signed),
            align=self._align_training,
        )
        self._check_opened(reader, signed)
        return reader

    def _check_opened(self, reader: Reader | Mixture, signed: Sequence[str]) -> None:
        check_opened(reader, signed, self.context)
        for part in readers_of(reader) if self.context.is_root else ():
            warn_of_overflows(part.fields, part.place)

    def _align_training(self, readers: list[Reader]) -> list[Reader]:
        """Give the training datasets the order of the trained weights, or else of the first."""
        first, *others = readers
        if first.manifest.grids:
            with self.context.fail_together("reading model.weights"):
                learned = self._read_learned()
            first = self._align(first, learned, "the trained model", is_fine_tuning=True)
        grids = first.manifest.grids or None
        for other in others:
            self._check_projection(other, first)
        return [first, *(self._align(other, grids, self._places[0]) for other in others)]

    def _align(
        self, reader: Reader, grids: StoredGrids | None, there: str, *, is_fine_tuning: bool = False
    ) -> Reader:
        if grids is None or self.config.by_position:
            return reader
        from mpidl.data.aligned import align_reader

        if self.config.aligned_axes is not None:
            grids = structs.replace(grids, aligned_axes=self.config.aligned_axes)
        with self.context.fail_together(f"comparing the coordinates of {reader.folder}"):
            return align_reader(reader, grids, there, is_fine_tuning=is_fine_tuning)

    def _check_projection(self, reader: Reader, first: Reader | Mixture) -> None:
        if self.config.by_position:
            return
        with self.context.fail_together(f"comparing the projection of {reader.folder}"):
            names = str(reader.folder), self._places[0], "data.by_position = true"
            check_projections(reader.fields, first.fields, *names)

    def prepare_patches(self) -> None:
        """Let a built-in task with tiles train on patches of samples that differ in size."""
        from mpidl.data.volumes import VolumeReader

        if not self.config.tile:
            size = self.train.manifest.sample_bytes
            if size > LARGE_SAMPLE_BYTES and self.context.is_root:
                logger.notice(  # at once, because the next step may exhaust the memory
                    f"the model is built and evaluated on whole samples of {size >> 20:,} MiB; "
                    "set data.tile to bound its memory"
                )
            return
        if type(self.train) is Reader and not self.train.uses_mpi and SOURCE not in self._custom:
            self.train = self._view_volumes(self.train)
        if isinstance(self.train, VolumeReader):
            self.train.describe_training(self.context)

    def _view_volumes(self, reader: Reader) -> Reader:
        from mpidl.data.volumes import VolumeReader, list_varying

        if not list_varying(reader.fields):
            return reader
        with self.context.fail_together(f"reading {reader.folder}"):
            return VolumeReader(reader)

    def open_loader(self, sampler: LaneSampler, ranks: Context, micro_batches: int) -> Loader:
        """Return the loader of the training data, after its fields have been selected."""
        reader = self._custom.get(SOURCE, self.train)
        if SOURCE not in self._custom and "train" not in self._custom:
            return Loader(reader, sampler, comm=ranks)
        from mpidl.data.custom.reader import CustomReader
        from mpidl.data.loading.custom import CustomLoader

        assert isinstance(reader, CustomReader)
        if reader is not self.train:
            reader.describe(self.train.fields)
        return CustomLoader(reader, sampler, micro_batches, self._stop_workers)

    def _stop_workers(self) -> None:
        for reader in self._custom.values():
            reader.close()

    def open_held_out(self, split: Split, spec: InputSpec | None = None) -> Reader:
        """Open the validation or test set, which each rank reads independently.

        Args:
            spec: The input specification of a built-in task. It supplies the field names and
                classes if the dataset is a custom dataset.
        """
        data, context = self.config, self.context
        if split in self._custom:
            self.held_out[split] = custom = self._custom[split]
            if spec is not None:
                with context.fail_together(f"reading {custom.dataset.name}"):
                    from mpidl.assembly.datasets import describe_for

                    describe_for(custom, spec)
            return custom
        place = data.held_out[split]
        folder = self._folders()[self._places.index(place)]
        signed = verify_datasets(self.access, [place], context, verify=data.verify, copies=[folder])
        # Every evaluation reads all shards, so nothing is gained by deferring their checksums
        at_once = self._verification and self._verification._replace(on_first_read=False)
        reader = Reader(
            folder,
            comm=context,
            driver="posix",
            verify=data.verify,
            verification=at_once,
            signed=any(signed),
        )
        self.held_out[split] = reader
        with context.fail_together(f"checking the dataset {place}"):
            reader.check_all_files()  # their first read may follow the whole training
        self._check_projection(reader, self.train)
        self._check_opened(reader, signed)
        grids = self.train.manifest.grids if spec is None else spec.grids
        reader = self._align(reader, grids or None, "the training data")
        if spec is not None and spec.tiles:
            reader = self._view_volumes(reader)
        return reader

    @property
    def readers(self) -> tuple[Reader, ...]:
        """Return the readers of the training datasets, then of the held-out datasets."""
        return (*readers_of(self.train), *self.held_out.values())

    @property
    def sources(self) -> tuple[str, ...]:
        """Return the original folder or URL of each of `readers`.

        A copy's own description may name another folder, since equal datasets share one copy.
        """
        if self._staging is None:
            return tuple(str(reader.folder.absolute()) for reader in self.readers)
        places = (*self.config.folders, *(self.config.held_out[split] for split in self.held_out))
        sources = []
        for reader, place in zip(self.readers, places, strict=True):
            if reader.copy is None:
                sources.append(str(reader.folder.absolute()))
            else:
                sources.append(place if is_remote(place) else str(Path(place).absolute()))
        return tuple(sources)

    def wait_checked(self) -> None:
        """Wait until the checksums of node-local copies have been verified.

        Raises:
            DataError: A copy is corrupt; on all ranks.
        """
        if self._staging is not None:
            with self.context.fail_together("comparing copied data with their checksums"):
                for reader in self.readers:
                    reader.wait_checked()

    def close(self) -> None:
        """Close the files. Collective if they were opened with parallel HDF5."""
        for reader in (self.train, *self.held_out.values()):
            reader.close()
        self._stop_workers()
        if self._staging is not None:
            self._staging.close()


def choose_verification(config: Config) -> ChecksumPolicy:
    """Return how a run verifies the checksums of datasets that it does not hold in memory."""
    # The progress file is not signed, so it cannot stand in for a signed checksum.
    folder = None if config.security.require_signatures else Path(config.train.output) / FOLDER
    # Class balancing reads all labels at once, and model-parallel ranks read the same shards.
    on_first_read = config.data.balance == "none" and not config.parallel.divides_model
    order = config.data.sample_order if config.data.shuffle else "lanes"
    # The first batch reads one block for each of its samples.
    min_shards = config.train.global_batch if order == "blocks" else 0
    on_first_read &= order != "uniform"
    return ChecksumPolicy(config.data.window_bytes, folder, on_first_read, min_shards)


def _check_local(place: str) -> None:
    if is_remote(place):
        folder = '"\\$TMPDIR"' if os.environ.get("TMPDIR") else "/tmp"
        raise ConfigError(
            f"{place} is a URL, so the dataset must be copied to the nodes first",
            setting="data",
            file=place,
            remedy=f"name a node-local folder for the copies: --set stage.folder={folder}",
        )
