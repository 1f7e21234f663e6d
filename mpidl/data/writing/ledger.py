"""The folder of a dataset that grows: its lock, records and manifest. Only rank 0 changes them.

A publication moves the new shards into the folder, replaces the state, and then the manifest. After
a kill before the second step, the commit record still applies, and gives the same shards again.
"""

from __future__ import annotations

import hashlib
import re
import secrets
import shutil
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from mpidl.base.files import reading, sharedfs, sync, writing
from mpidl.base.files.checksum_file import CHECKSUM
from mpidl.base.files.folders import complete_replacement, move
from mpidl.base.files.heartbeat import beating_without_gil
from mpidl.base.files.lock import LOCK_NAME, LockFile, acquire_lock
from mpidl.base.files.outages import retry_io, retrying
from mpidl.base.log import logger, route_messages
from mpidl.data.prepare.fields import absent_classes, complete_fields
from mpidl.data.prepare.outliers import HUGE, describe_overflow
from mpidl.data.prepare.writer import name_shard
from mpidl.data.schema.field import has_overflowed
from mpidl.data.schema.grids_file import COSTLY_BYTES, GRIDS, load_grids_file, save_grids_file
from mpidl.data.schema.manifest import (
    COMMIT,
    NAME,
    STATE,
    VERSION,
    WORK,
    Layout,
    Manifest,
    load_published,
    new_manifest,
    save_manifest,
)
from mpidl.data.schema.writer_record import RECORD_REMEDY, load_writer_record
from mpidl.data.storage.described.origins_file import ORIGINS
from mpidl.data.storage.folder import (
    explaining_lock,
    list_foreign,
    open_folders,
    require_not_open,
)
from mpidl.data.storage.hdf5 import open_file
from mpidl.data.storage.reader import Reader, SurveyReader
from mpidl.data.storage.verification import check_shard_size
from mpidl.data.writing.records import (
    CommitRecord,
    RankValues,
    SampleSchema,
    Stretch,
    WriterState,
    save_writer_record,
)
from mpidl.data.writing.tallies import join_tallies
from mpidl.errors import DataError, MpidlError
from mpidl.storage import SIGNATURE, Protection, current_operation
from mpidl.storage.contents import read_protection
from mpidl.storage.signatures import sign_listed

if TYPE_CHECKING:
    from mpidl.storage import SealingKey

# A dataset before this version may have been stored for a program that finds its position itself.
NEEDS_COMMIT_SINCE = 15


class DatasetLedger:
    """The state of a dataset, and the commit that is not yet part of it.

    Attributes:
        folder: Where the dataset is now, which may be a temporary folder.
        manifest: The manifest that readers see, if it is known.
        publications: How many commits this job has published.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.state = WriterState()
        self.commit: CommitRecord | None = None
        self.manifest: Manifest | None = None
        self.publications = 0
        self._target = folder  # after any renaming
        self._huge: set[str] = set()  # the fields with huge values since the last manifest
        self._saved: WriterState | None = None  # the content of its file
        self._has_lost_commit = False  # whether that file is gone, although it had values
        self._loaded_version = VERSION  # of the manifest that this job has found
        self._lock: LockFile | None = None
        self._heartbeat = ExitStack()
        self._digests: dict[str, str] = {}  # of the signed shards, as they are stored

    @property
    def is_saved(self) -> bool:
        """Whether the dataset has a state file."""
        return self._saved is not None

    @property
    def is_behind(self) -> bool:
        """Whether the manifest is missing, or lacks the latest shard."""
        listed = {shard.file for shard in self.manifest.shards} if self.manifest else set()
        return any(shard.file not in listed for shard in self.state.shards[-1:])

    @retrying
    def lock(self) -> None:
        """Exclude other writers until `unlock`."""
        require_not_open(self.folder)
        complete_replacement(self.folder)
        with explaining_lock(), writing(self.folder):
            self._lock = acquire_lock(self.folder, secrets.token_hex(8))
        open_folders.add(self.folder)
        self._heartbeat.enter_context(beating_without_gil(self._lock))

    def unlock(self) -> None:
        """Release the lock, if this process has it."""
        if self._lock is not None:
            self._heartbeat.close()
            self._lock.release()
            open_folders.discard(self.folder)
        self._lock = None

    def _verify_lock(self) -> None:
        if self._lock is not None:
            with explaining_lock():
                self._lock.verify()

    @retrying
    def load(self) -> Protection | None:
        """Read what earlier jobs have stored, and return its recipients; None if there is none."""
        folder = self.folder
        if sharedfs.exists(folder / STATE):
            current_operation().authorize_data(folder)
            current_operation().access.check_sealed(folder / STATE)
            self._load_records()
            return read_protection(folder / STATE)
        if sharedfs.exists(folder / WORK / COMMIT):
            logger.warning(f"{folder / STATE} is missing, so unpublished commits cannot be kept")
        if sharedfs.exists(folder / NAME):
            with Reader(folder) as reader:
                self.state = _adopt(reader.manifest, folder)
                self._has_lost_commit = reader.manifest.has_commit is True
                self._loaded_version = reader.manifest.version
            return read_protection(folder / NAME)
        for path in [*folder.glob(f"*/{NAME}"), *folder.glob("*.h5"), *list_foreign(folder)]:
            what = f"must be a dataset or an empty folder, but holds {path.relative_to(folder)}"
            raise DataError(what, file=folder, remedy="name a new folder, or one split of it")
        return None

    def _load_records(self) -> None:
        folder = self.folder
        state = load_writer_record(folder / STATE, WriterState) or self.state
        if state.schema and state.grids_sha256:
            grids = load_grids_file(folder, state.grids_sha256)
            state = replace(state, schema=replace(state.schema, grids=grids))
        commit = load_writer_record(folder / WORK / COMMIT, CommitRecord)
        self.manifest = load_published(folder)
        self._loaded_version = self.manifest.version if self.manifest else VERSION
        published = {shard.file for shard in self.manifest.shards} if self.manifest else set()
        unknown = published - {shard.file for shard in state.shards} - set(state.dropped)
        if unknown or (commit is not None and commit.generation > state.generation):
            what = f"is older than the dataset: it does not know {min(unknown, default=COMMIT)}"
            raise DataError(what, file=folder / STATE, remedy=RECORD_REMEDY)
        self.state = self._saved = state
        if commit is not None and commit.generation == state.generation:
            self.commit = commit
        present = {path.name for path in folder.iterdir()}
        for shard in state.shards:
            if shard.file in present:
                check_shard_size(folder / shard.file, shard)
        if missing := [shard.file for shard in state.shards if shard.file not in present]:
            logger.warning(
                f"{len(missing):,} published shard(s) of {folder} are missing, such as "
                f"{missing[0]}; the writer continues without them\n  what to do: restore them "
                "before the dataset is read, or pass the remaining files to 'mpidl index'"
            )

    @retrying
    def prepare_recovery(self, groups: Sequence[Sequence[Stretch]]) -> None:
        """Delete the files that the commit does not list, and the commit if it lacks a file.

        Args:
            groups: The stretches of each shard that the commit will become.
        """
        work = self.folder / WORK
        self._verify_lock()
        if not self.state.grids_sha256:
            (self.folder / GRIDS).unlink(missing_ok=True)  # of a job that ended before its record
        present = {path.name for path in work.iterdir()} if sharedfs.exists(work) else set()
        listed = {stretch.file for group in groups for stretch in group}
        for name in present - listed - {COMMIT}:
            with suppress(OSError):  # see `remove_work`
                (work / name).unlink()
        for number, group in enumerate(groups, self.state.next_shard):
            if group[0].shard and sharedfs.exists(self.folder / name_shard(number)):
                present.add(group[0].file)  # a killed publication has moved it
        if lost := listed - present:
            (work / COMMIT).unlink(missing_ok=True)
            self.commit = None
            count = sum(stretch.samples for group in groups for stretch in group)
            logger.warning(
                f"{work / min(lost)} is missing, so {count:,} committed sample(s) are lost; the "
                "writer continues from the last published commit, with its values"
            )
        if self.commit is None:
            self._skip_unlisted_shards()

    def _skip_unlisted_shards(self) -> None:
        """Give new shards higher numbers than all files, which a lost manifest may have listed."""
        matches = (re.fullmatch(r"shard-(\d+)\.h5", path.name) for path in self.folder.iterdir())
        last = max((int(match[1]) for match in matches if match), default=-1)
        if last >= self.state.next_shard:
            self.state = replace(self.state, next_shard=last + 1)
            logger.warning(
                f"{self.folder} has shards that its records do not list, such as "
                f"{name_shard(last)}; they are kept, but are not part of the dataset"
            )

    @property
    def values(self) -> RankValues:
        """The program's values of the last commit."""
        return (self.commit or self.state).values

    def report_resuming(self) -> None:
        """Log how the samples of a resumed program relate to those that are stored.

        Raises:
            DataError: The dataset has samples, but no commit records how far the program has come.
        """
        state = self.state
        kept = len(state.shards) if state.before_tail is None else state.before_tail[0]
        tail = sum(shard.samples for shard in state.shards[kept:])
        if state.shards and not self.values:
            count = sum(shard.samples for shard in state.shards)
            if self._loaded_version < NEEDS_COMMIT_SINCE and not (tail or self._has_lost_commit):
                logger.warning(
                    f"{self.folder} has {count:,} sample(s) of an earlier release, but no commit, "
                    "so resume() returns nothing, and new samples follow these"
                )
                return
            cause = "no commit"
            remedy = "to replace them, pass overwrite=True instead of append=True, and omit resume"
            if self._has_lost_commit:
                cause = "its last commit is lost"
                remedy = f"restore {STATE}"
            raise DataError(
                f"has {count:,} sample(s), but {cause}, so a program that starts from the "
                "beginning would replace them or store them again",
                file=self.folder,
                remedy=f"{remedy}. Otherwise, commit the values to continue from, once: "
                "with ShardWriter(FOLDER, append=True) as writer: writer.commit(...)",
            )
        if tail:
            logger.notice(
                f"the last {tail:,} sample(s) of {self.folder} have followed its last commit, so "
                "the resumed program replaces them; a commit at the end of the block avoids this"
            )

    def record(
        self, commit: CommitRecord, schema: SampleSchema | None, key: SealingKey | None
    ) -> None:
        """Commit synced samples."""
        self._verify_lock()
        if self.state is not self._saved or schema != self.state.schema:
            self._save(self.add_schema(schema, key), key)
        save_writer_record(self.folder / WORK / COMMIT, commit, key)
        self.commit = commit

    def add_schema(self, schema: SampleSchema | None, key: SealingKey | None) -> WriterState:
        """Return the state with this schema, after writing its grids file if that is due."""
        digest = self.state.grids_sha256
        is_due = schema and (schema.has_grids_file or schema.repeated_bytes >= COSTLY_BYTES)
        if schema and schema.grids and is_due and not digest:
            digest = save_grids_file(self.folder, schema.grids, key)
        return replace(self.state, schema=schema, grids_sha256=digest)

    def _save(self, state: WriterState, key: SealingKey | None) -> None:
        if not self.is_saved:
            retry_io(lambda: sync(self.folder.parent))  # the folder itself may be new
        save_writer_record(self.folder / STATE, state, key)
        self.state = self._saved = state

    def publish(self, shards: Sequence[Stretch], key: SealingKey | None) -> None:
        """Make the commit a part of the state, given its samples as shards."""
        assert self.commit is not None
        self._verify_lock()
        state = self.state
        if self.commit.drops_tail and state.before_tail is not None:
            count, tallies = state.before_tail
            dropped = (*state.dropped, *(shard.file for shard in state.shards[count:]))
            state = replace(state, shards=state.shards[:count], tallies=tallies, dropped=dropped)
        state = replace(
            state,
            generation=state.generation + 1,
            values=self.commit.values,
            before_tail=(len(state.shards), state.tallies) if self.commit.is_tail else None,
        )
        numbers = range(state.next_shard, state.next_shard + len(shards))
        self._save(self.add_shards(state, shards, numbers), key)
        self.commit = None
        self.publications += 1

    def add_shards(
        self, state: WriterState, stretches: Sequence[Stretch], numbers: Sequence[int]
    ) -> WriterState:
        """Move finished shards into the folder under these numbers, and return the new state."""
        if not stretches:
            return state
        shards = list(state.shards)
        with writing(self.folder):
            for number, stretch in zip(numbers, stretches, strict=True):
                assert stretch.shard is not None
                shards.append(replace(stretch.shard, file=name_shard(number)))
                move(self.folder / WORK / stretch.file, self.folder / name_shard(number))
            retry_io(lambda: sync(self.folder))
        by_number = dict(zip(numbers, stretches, strict=True))
        parts = [state.tallies, *(by_number[number].tallies for number in sorted(by_number))]
        for part in parts[1:]:
            self._huge |= {n for n, t in part.items() if max(-t.extent[0], t.extent[1]) >= HUGE}
        tallies = join_tallies(parts)
        return replace(state, shards=tuple(shards), tallies=tallies, next_shard=max(numbers) + 1)

    def describe(self, layout: Layout = "shards") -> Manifest:
        """Return the manifest of the state."""
        state = self.state
        if state.schema is None or not state.shards:
            remedy = "call append on at least one rank"
            raise DataError("there are no samples", file=self.folder, remedy=remedy)
        schema = state.schema
        samples = sum(shard.samples for shard in state.shards)
        fields = complete_fields(
            schema.fields,
            [state.tallies],
            samples,
            missing=schema.missing,
            plan=schema.plan,
            allows_overflow=True,
        )
        for name, field in fields.items():
            fields[name] = replace(field, absent=absent_classes(field, name, [state.tallies]))
        manifest = new_manifest(layout, fields, state.shards, schema.plan)
        if state.values:
            manifest = replace(manifest, has_commit=True)
        if schema.grids is None:
            return manifest
        return replace(manifest, grids=schema.grids, grids_sha256=state.grids_sha256)

    def update_manifest(self, key: SealingKey | None) -> None:
        """Show the state to readers, unless it lacks samples for its classes or statistics."""
        try:
            with route_messages(None):
                manifest = self.describe()
        except DataError as error:
            if self.state.shards:
                logger.notice(f"readers of {self.folder} do not see this commit yet: {error.what}")
            return
        self.write_manifest(manifest, key)

    @retrying
    def write_manifest(self, manifest: Manifest, key: SealingKey | None) -> None:
        """Replace the manifest and its signature, and delete the shards that it no longer lists."""
        self._verify_lock()
        folder = self.folder
        operation = current_operation()
        is_signed = operation.security.sign_checkpoints
        with writing(folder):
            # These come first, because readers reject the dataset until it is signed again.
            digests = self._hash_shards(manifest, is_sealed=bool(key)) if is_signed else {}
            save_manifest(folder, manifest, key)
            if is_signed:
                for name in (NAME, CHECKSUM, STATE) if self.is_saved else (NAME, CHECKSUM):
                    digests[name] = _hash_file(folder / name)
                sign_listed(folder, digests, (WORK, LOCK_NAME))
            elif (folder / SIGNATURE).exists():
                operation.note(f"{folder} has changed, so it must be signed again: mpidl sign")
            for name in (ORIGINS, *self.state.dropped):
                (folder / name).unlink(missing_ok=True)
        self._report_overflows(manifest, is_sealed=bool(key))
        self.manifest = manifest

    def _report_overflows(self, manifest: Manifest, *, is_sealed: bool) -> None:
        """Warn of the samples that are new in `manifest`, if they overflow the statistics."""
        before = self.manifest
        for name, field in manifest.fields.items():
            is_known = (
                before and has_overflowed(before.fields.get(name, field)) and name not in self._huge
            )
            if is_known or not has_overflowed(field):
                continue
            earlier = {shard.file for shard in before.shards} if before else set()
            first = sum(shard.samples for shard in manifest.shards if shard.file in earlier)
            text = describe_overflow(name, self._target, first=first)
            if not is_sealed:  # a writer need not have a key
                with suppress(MpidlError), SurveyReader(self.folder, verify=False) as reader:
                    text = describe_overflow(name, self._target, reader, first)
            logger.warning(text)
        self._huge.clear()

    def _hash_shards(self, manifest: Manifest, *, is_sealed: bool) -> dict[str, str]:
        digests = {}
        for shard in manifest.shards:
            if shard.sha256 and not is_sealed:
                digests[shard.file] = shard.sha256
                continue
            with suppress(FileNotFoundError):  # `load` has reported it
                known = self._digests.get(shard.file)
                digests[shard.file] = known or _hash_file(self.folder / shard.file)
        if manifest.grids_sha256:
            digests[GRIDS] = self._digests.get(GRIDS) or _hash_file(self.folder / GRIDS)
        self._digests = digests
        return digests

    def remove_work(self) -> None:
        """Delete the journals and unfinished files, none of which may hold a committed sample."""
        self._verify_lock()
        for name in (NAME, CHECKSUM, STATE, SIGNATURE, GRIDS):
            with suppress(OSError):
                (self.folder / f"{name}.partial").unlink()
        # NFS keeps a file that a killed job's node has open, and the next writer tries again.
        with suppress(OSError):
            retry_io(lambda: shutil.rmtree(self.folder / WORK), is_brief=True)


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _omits_coordinates(manifest: Manifest, folder: Path) -> bool:
    """Return whether the latest shard was written with `coordinates_once=True`."""
    if not (manifest.grids and manifest.grids_sha256):
        return False
    path = folder / manifest.shards[-1].file
    with reading(path), open_file(path) as file:
        # An axis without its coordinate still has an HDF5 dataset of its name, without storage.
        names = (name for grid in manifest.grids.fields.values() for name in grid.coordinates)
        return not all(name in file and file[name].id.get_storage_size() for name in names)


def _adopt(manifest: Manifest, folder: Path) -> WriterState:
    """Return the state, still without tallies, of a dataset that was written without commits."""
    fields = manifest.fields.values()
    obstacles = {
        "uses other files in place": manifest.in_place,
        "stores the time steps of windows": manifest.windows is not None,
        "has ragged fields or tokens": any(
            field.ragged or (field.classes and field.role == "feature") for field in fields
        ),
    }
    for reason in filter(obstacles.__getitem__, obstacles):
        remedy = "write a second dataset, and list both in data.train"
        raise DataError(f"cannot grow, because it {reason}", file=folder, remedy=remedy)
    if manifest.layout == "shared":
        logger.notice(
            f"once {folder} has grown, it has several files, and needs the driver 'posix'"
        )
    if manifest.origins:
        logger.notice(f"once {folder} has grown, its predictions no longer name the source files")
    missing = any(field.missing or field.present < 1 for field in fields)
    schema = SampleSchema(manifest.fields, missing, manifest.grids or None, manifest.plan)
    numbers = re.findall(r"\d+(?=\.h5)", " ".join(shard.file for shard in manifest.shards))
    return WriterState(
        schema=schema.with_grids_file() if _omits_coordinates(manifest, folder) else schema,
        shards=manifest.shards,
        next_shard=max(map(int, numbers), default=0) + 1,
        grids_sha256=manifest.grids_sha256,
    )
