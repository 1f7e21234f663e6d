"""The model repository: loads new versions alongside the old ones, and swaps them when ready."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from mpidl.data.admission import DataAccess
from mpidl.errors import MpidlError, SecurityError, wrap
from mpidl.generation.text import BYTES, Coder
from mpidl.hub import MODEL
from mpidl.inference.source import ModelSource, locate_model
from mpidl.log import logger
from mpidl.pretrained.processor import Processor
from mpidl.serving.models.table import TableInput, list_classes, open_table_input
from mpidl.serving.protocol.errors import NotFound, ServingError, Unavailable, UnknownModel
from mpidl.serving.protocol.messages import (
    Head,
    Kind,
    Load,
    Loaded,
    pack_message,
    pack_object,
    unpack_object,
)
from mpidl.serving.scheduling.batcher import Batcher, Worker
from mpidl.serving.scheduling.outliers import OutlierLimit
from mpidl.serving.scheduling.stats import ModelStatistics
from mpidl.serving.settings import VERSION, ModelSettings, Settings, resolve_name
from mpidl.serving.workers.dispatch import BatchWorkload, Dispatcher, RecordWorkload
from mpidl.serving.workers.generation import Generation
from mpidl.storage import current_operation, is_sealed
from mpidl.storage.journal import AuditedCommand
from mpidl.task import InputSpec


def find_versions(settings: ModelSettings, folder: str) -> dict[str, Path]:
    """Map each version number that `version_policy` selects to the path or name of its model.

    Args:
        folder: The base folder for relative paths.

    Raises:
        NotFound: The policy selects no existing version.
    """
    root = Path(folder)
    if settings.versions:
        paths = {n: Path(resolve_name(path, root)) for n, path in settings.versions.items()}
    else:
        path = Path(resolve_name(settings.path, root))
        entries = list(path.iterdir()) if path.is_dir() else []
        entries = [p for p in entries if p.suffix == ("" if p.is_dir() else ".h5")]
        paths = {p.stem: p for p in entries if VERSION.fullmatch(p.stem)} or {"1": path}
    order = sorted(paths, key=int, reverse=True)
    if settings.version_policy == "latest":
        order = order[: settings.num_versions]
    elif settings.version_policy == "specific":
        order = [number for number in order if int(number) in settings.specific]
    if not order:
        raise NotFound("none of the versions that version_policy selects exists for this model")
    return {number: paths[number] for number in order}


def identify(source: ModelSource, settings: ModelSettings) -> tuple[Any, ...]:
    """Return a tuple that changes whenever a model's files or settings change."""
    stats = {file.absolute(): file.stat() for file in source.files}
    return (*((f, s.st_ino, s.st_size, s.st_mtime_ns) for f, s in stats.items()), settings)


READY, LOADING, UNAVAILABLE = "READY", "LOADING", "UNAVAILABLE"
UNLOADED = (UNAVAILABLE, "unloaded")


@dataclass(eq=False)
class Version:
    """A loaded version of a model.

    Attributes:
        number: The version number as a string.
        settings: The model's section of models.toml.
        identity: File metadata and settings at load time, used to detect changes.
        about: The model's inputs and outputs, as reported by a worker.
        generation: The active generation requests; None unless this is a language model.
        coder: The tokenizer; None if the model has no tokenizer or its tokenizer is unknown.
        users: Number of requests that are queued or running.
        outliers: The outlier detector, if enabled.
        table: The encoder of raw table columns; None unless the model was trained on a table.
        classes: Class names, or class numbers, in the order of the outputs.
    """

    model: str
    number: str
    settings: ModelSettings
    identity: tuple[Any, ...]
    load: Load
    about: Loaded
    workload: BatchWorkload
    generation: Generation | None = None
    coder: Coder | Processor | None = None
    stats: ModelStatistics = field(default_factory=ModelStatistics)
    users: int = 0
    outliers: OutlierLimit | None = None
    table: TableInput | None = None
    classes: tuple[str | int, ...] = ()

    @property
    def aliases(self) -> tuple[str, ...]:
        """The name of a model on the Hugging Face Hub, with and without its revision."""
        name = self.load.path
        return (name, name.partition("@")[0]) if MODEL.fullmatch(name) else ()


class Repository:
    """The served models, by name and version.

    Args:
        settings: A function that reads models.toml; it is called again for every load.
        audit: Receives records of loaded and rejected models, and request counts.

    Attributes:
        writes_files: Whether responses are written to files, which are not encrypted.
    """

    writes_files = False

    def __init__(
        self,
        settings: Callable[[], Settings],
        dispatcher: Dispatcher,
        backend: str,
        audit: AuditedCommand | None = None,
    ) -> None:
        self._audit = audit or AuditedCommand()
        self._logged: dict[Version, tuple[int, int]] = {}  # (succeeded, failed) at the last log
        self._read = settings
        self.settings = settings()
        self._dispatcher = dispatcher
        self._backend = backend
        self._models: dict[str, dict[str, Version]] = {}
        self._reasons: dict[str, tuple[str, str]] = {}  # name -> state, reason
        self._handles = itertools.count(1)
        self._lock = asyncio.Lock()
        dispatcher.on_lost.append(self._on_lost)
        self._tasks: set[asyncio.Task[None]] = set()

    # --- finding ---
    def find(self, name: str, version: str = "") -> Version:
        """Return a loaded version of a model, by default the latest.

        Raises:
            NotFound: The model or version is unknown.
            Unavailable: The model is configured but not loaded.
        """
        versions = self._models.get(name)
        if not versions:
            if name in self.settings.models:
                raise Unavailable(f"model {name!r} is not ready", remedy="load it first")
            what = f"Request for unknown model: {name[:128]!r} is not found"
            raise UnknownModel(what, column="model")
        if not version:
            return versions[max(versions, key=int)]
        if version not in versions:
            what = f"Request for unknown model: {name!r} version {version[:20]!r} is not found"
            raise NotFound(what)
        return versions[version]

    def versions(self, name: str = "", version: str = "") -> list[Version]:
        """Return the loaded versions of the model `name`, or of all models if `name` is empty."""
        if version:
            return [self.find(name, version)]
        if name:
            self.find(name)
            return list(self._models[name].values())
        return [version for versions in self._models.values() for version in versions.values()]

    @property
    def ready(self) -> bool:
        """Whether every configured model is loaded, except those that were explicitly unloaded."""
        wanted = [name for name in self.settings.models if self._reasons.get(name) != UNLOADED]
        return all(self._models.get(name) for name in wanted)

    def index(self, *, ready: bool = False) -> Iterator[dict[str, str]]:
        """Yield the protocol's repository index; with `ready`, only the loaded versions."""
        for name in dict.fromkeys((*self.settings.models, *self._models)):
            versions = self._models.get(name, {})
            for number in versions:
                yield {"name": name, "version": number, "state": READY, "reason": ""}
            if not versions and not ready:
                state, reason = self._reasons.get(name, (UNAVAILABLE, ""))
                yield {"name": name, "version": "", "state": state, "reason": reason}

    # --- loading ---
    async def load(self, name: str) -> None:
        """Load a model's new or changed versions; unload versions that `version_policy` excludes.

        Raises:
            ServingError: Loading failed; the previously loaded versions keep serving.
        """
        async with self._lock:
            try:
                self.settings = self._read()
                if name not in self.settings.models:
                    raise NotFound(f"failed to load {name[:128]!r}, no such model in the settings")
                self._reasons[name] = (LOADING, "")
                await self._load(name, self.settings.models[name])
            except (MpidlError, OSError) as error:
                known = wrap(error, f"loading {name!r}")
                self._audit.add(
                    "model.refused", object=name[:128], decision="denied", error=known.what[:500]
                )
                if name in self.settings.models:
                    self._reasons[name] = (UNAVAILABLE, known.what[:500])
                if isinstance(error, ServingError):
                    raise
                raise Unavailable(
                    f"failed to load {name!r}: {known.what}",
                    where=known.where,
                    remedy=known.remedy,
                    setting=known.setting,
                    file=known.file,
                    column=known.column,
                    option=known.option,
                ) from error

    async def _load(self, name: str, settings: ModelSettings) -> None:
        paths = find_versions(settings, self.settings.folder)
        before = self._models.get(name, {})
        now: dict[str, Version] = {}
        with ExitStack() as undo:  # if one version fails to load, unload the other new ones
            for number, path in paths.items():
                load, source = await asyncio.to_thread(self._locate, path, settings)
                identity = identify(source, settings)
                old = before.get(number)
                if old is not None and old.identity == identity:
                    now[number] = old
                else:
                    now[number] = await self._open(name, number, settings, identity, load, source)
                    undo.callback(self._retire, now[number])
            undo.pop_all()
        self._models[name] = dict(sorted(now.items(), key=lambda item: int(item[0])))
        for version in before.values():
            if version not in now.values():
                self._retire(version)

    def _locate(self, path: Path, settings: ModelSettings) -> tuple[Load, ModelSource]:
        """Find a model's files, which may download them, and return the request to load it."""
        resolve, given = partial(resolve_name, folder=Path(self.settings.folder)), settings.options
        options = msgspec.structs.replace(
            given, weights=resolve(given.weights), code=resolve(given.code)
        )
        source = locate_model(path, options)
        if source.kind == "checkpoint" and not options.weights:
            path = source.path.absolute()  # the run may get a newer one while ranks load it
        load = Load(
            str(path),
            settings.outputs,
            settings.max_batch_size,
            self._backend,
            settings.cache_tokens,
            settings.cache,
            resolve(settings.tokenizer),
            options,
        )
        return load, source

    async def _open(
        self,
        name: str,
        number: str,
        settings: ModelSettings,
        identity: tuple[Any, ...],
        load: Load,
        source: ModelSource,
    ) -> Version:
        """Load a model version on one rank after another, so that other ranks keep serving."""
        handle = next(self._handles)
        workers = self._choose(settings.instances)
        with ExitStack() as undo:
            undo.callback(lambda: self._background(self._close_on(workers, handle)))
            with ExitStack() as stack:  # other nodes may not have the site's settings
                await asyncio.to_thread(self._admit, source, stack)
                about = await self._open_on(workers[0], handle, load)
                for worker in workers[1:]:
                    if await self._open_on(worker, handle, load) != about:
                        raise Unavailable(f"the files of {name!r} changed while they were loaded")
            await asyncio.to_thread(self._log_loaded, source, name, number)
            spec = msgspec.json.decode(about.spec, type=InputSpec) if about.spec else None
            coder = await asyncio.to_thread(self._open_coder, name, load, about, spec)
            table = await asyncio.to_thread(open_table_input, spec)
            undo.pop_all()
        stats = ModelStatistics()
        kind = RecordWorkload if about.takes_records else BatchWorkload
        workload = kind(handle, Batcher(settings), workers, outputs=about.outputs, stats=stats)
        version = Version(
            name, number, settings, identity, load, about, workload, None, coder, stats
        )
        version.table, version.classes = table, list_classes(spec) if spec else about.class_names
        self._schedule(version)
        return version

    def _admit(self, source: ModelSource, stack: ExitStack) -> None:
        """Check the permission for a model, and verify its files until `stack` is closed."""
        access = DataAccess.of_site()
        access.require_model(source.path)
        for file in source.files:
            if self.writes_files:
                _check_plaintext_allowed(file)
            stack.enter_context(access.file(file))

    def _log_loaded(self, source: ModelSource, name: str, number: str) -> None:
        self._audit.add_model(source.files, model=name, version=number)

    def _schedule(self, version: Version) -> None:
        """Register a model version with the scheduler after its ranks have loaded it."""
        settings, about, workload = version.settings, version.about, version.workload
        self._dispatcher.scheduler.add(workload)
        if settings.outlier_distance and about.normalizations:
            version.outliers = OutlierLimit(
                about.normalizations, settings.outlier_distance, settings.outlier_share
            )
        if about.context:
            version.generation = Generation(
                self._dispatcher, workload.handle, settings, version.stats
            )
            for worker in workload.workers:
                version.generation.add(worker)

    async def _open_on(self, worker: Worker, handle: int, load: Load) -> Loaded:
        """Load a version on one rank."""
        body = await self._dispatcher.call(
            worker, lambda number: pack_object(Head(Kind.LOAD, handle, number), load)
        )
        return unpack_object(body, Loaded)

    def _open_coder(
        self, name: str, load: Load, about: Loaded, spec: InputSpec | None
    ) -> Coder | Processor | None:
        if about.processor:
            return Processor.from_files(about.processor)
        if not about.context:
            if load.tokenizer and not (about.takes_records and about.inputs):
                raise Unavailable(
                    f"{name!r} has a tokenizer, but does not generate text",
                    remedy=about.no_text,
                    setting=f"models.{name}.tokenizer",
                )
            return None
        tokenizer = Path(load.tokenizer) if load.tokenizer else None
        if tokenizer is None and about.vocabulary != BYTES:
            return None  # without a tokenizer the model can only be used with token ids
        known = spec.features[0].reference if spec else None
        setting = f"models.{name}.tokenizer"
        return Coder(
            about.vocabulary, tokenizer, setting=setting, known=known, eos=about.eos_tokens
        )

    def tell_counts(self) -> None:
        """Write the request counts since the previous call to the audit log."""
        for version in self.versions():
            self._log_counts(version)
        self._audit.journal.sign_head()

    def _log_counts(self, version: Version) -> None:
        if version.outliers is not None:
            version.outliers.tell(self._audit, version.model, version.number)
        stats = version.stats
        now = stats.success.count, stats.fail.count
        before = self._logged.get(version, (0, 0))
        if now != before:
            self._audit.add(
                "serve.answered",
                object=version.model,
                version=version.number,
                answers=now[0] - before[0],
                refused=now[1] - before[1],
            )
            self._logged[version] = now  # only now, so that a failed write is retried next time

    def _choose(self, instances: int) -> list[Worker]:
        """Choose the ranks for a new version, preferring ranks with fewer models."""
        alive = self._by_load()
        if not alive:
            raise Unavailable(
                "cannot load a model: all ranks are lost", remedy="start the server again"
            )
        return alive[: instances or None]

    def _by_load(self) -> list[Worker]:
        """Return the live ranks, sorted by their number of models."""
        alive = [worker for worker in self._dispatcher.workers if worker.alive]
        workloads = self._dispatcher.scheduler.workloads
        return sorted(alive, key=lambda worker: sum(worker in each.workers for each in workloads))

    # --- lost ranks ---
    def _on_lost(self) -> None:
        """Reload a lost rank's models on ranks that do not have them yet."""
        self._background(self._refill())

    async def _refill(self) -> None:
        async with self._lock:
            for version in self.versions():
                try:
                    await self._refill_version(version)
                except (MpidlError, OSError) as error:
                    logger.error(f"{version.model!r} cannot be opened on another rank: {error}")

    async def _refill_version(self, version: Version) -> None:
        workload = version.workload
        while sum(worker.alive for worker in workload.workers) < version.settings.instances:
            others = [worker for worker in self._by_load() if worker not in workload.workers]
            if not others:
                return
            if await self._open_on(others[0], workload.handle, version.load) != version.about:
                await self._close_on(others[:1], workload.handle)
                raise Unavailable(
                    "the model's files have changed since it was loaded", remedy="load it again"
                )
            workload.workers.append(others[0])
            if version.generation is not None:
                version.generation.add(others[0])

    # --- unloading ---
    async def unload(self, name: str) -> None:
        """Stop accepting requests for a model, and unload it after its pending requests finish.

        Raises:
            NotFound: The model is unknown.
        """
        async with self._lock:
            if name not in self.settings.models and name not in self._models:
                raise NotFound(f"failed to unload {name[:128]!r}, no such model in the settings")
            self._reasons[name] = UNLOADED
            for version in self._models.pop(name, {}).values():
                self._retire(version)

    def _retire(self, version: Version) -> None:
        self._background(self._drop(version))

    def _background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _drop(self, version: Version) -> None:
        await self.wait_idle([version])
        workload = version.workload
        self._dispatcher.scheduler.remove(workload)
        if version.generation is not None:
            version.generation.close()
        await self._close_on(workload.workers, workload.handle)
        self._log_counts(version)
        self._logged.pop(version, None)
        self._audit.add("model.unloaded", object=version.model, version=version.number)

    async def _close_on(self, workers: list[Worker], handle: int) -> None:
        """Unload a version from these ranks."""
        for worker in workers:
            if worker.alive:
                with suppress(ServingError):  # the rank is lost, and the model with it
                    await self._dispatcher.call(
                        worker, lambda number: pack_message(Head(Kind.UNLOAD, handle, number))
                    )

    async def wait_idle(self, versions: list[Version]) -> None:
        """Wait until these versions have no queued or running requests."""
        idle = asyncio.Event()

        def look() -> None:
            if not any(version.users for version in versions):
                idle.set()

        look()
        self._dispatcher.on_idle.append(look)
        try:
            await idle.wait()
        finally:
            self._dispatcher.on_idle.remove(look)


def _check_plaintext_allowed(path: Path) -> None:
    """Reject serving an encrypted model through response files, unless --plaintext is given."""
    operation = current_operation()
    if is_sealed(path) and not operation.plaintext:
        raise SecurityError(
            "the model is encrypted, but --channel writes its responses as plaintext files",
            file=path,
            option="--plaintext",
            remedy="add --plaintext, or serve it without --channel",
        )
    if is_sealed(path):
        operation.access.require("export")
