"""The model repository: loads new versions alongside the old ones, and swaps them when ready."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from mpidl.base.files.decoding import decode_json
from mpidl.base.log import logger
from mpidl.data.admission import DataAccess
from mpidl.errors import MpidlError, SecurityError, wrap
from mpidl.generation.text import BYTES, Coder
from mpidl.importers.opener.function import describe_expected_input
from mpidl.inference.source import ModelOptions, ModelSource, locate_model
from mpidl.models.pretrained.hub import MODEL
from mpidl.models.pretrained.processor import Processor
from mpidl.serving.models.table import (
    TableInput,
    describe_column_order,
    list_classes,
    open_table_input,
)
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
from mpidl.serving.workers.dispatch import NO_WORKER, Dispatcher
from mpidl.serving.workers.generation import Generation
from mpidl.serving.workers.workloads import BatchWorkload, RecordWorkload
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


def resolve_options(settings: ModelSettings, folder: str) -> ModelOptions:
    """Return a model's options, with their paths resolved against `folder`."""
    resolve, given = partial(resolve_name, folder=Path(folder)), settings.options
    return msgspec.structs.replace(given, weights=resolve(given.weights), code=resolve(given.code))


READY, LOADING, UNAVAILABLE = "READY", "LOADING", "UNAVAILABLE"
UNLOADED = (UNAVAILABLE, "unloaded")
T = TypeVar("T")


@dataclass(eq=False)
class Version:
    """A loaded version of a model.

    Attributes:
        number: The version number as a string.
        settings: The model's section of models.toml.
        about: The model's inputs and outputs, as reported by a worker.
        generation: The active generation requests; None unless this is a language model.
        coder: The tokenizer; None if the model has no tokenizer or its tokenizer is unknown.
        users: Number of requests that are queued or running.
        outliers: The outlier detector, if enabled.
        table: The encoder of raw table columns; None unless the model was trained on a table.
        classes: Class names, or class numbers, in the order of the outputs.
        column_order: The result of `describe_columns`, unless all tensors explain themselves.
        clients: Requests of each authenticated client that are not yet in the audit log.
    """

    model: str
    number: str
    settings: ModelSettings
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
    column_order: dict[str, list[dict[str, object]]] = field(default_factory=dict)
    clients: dict[str, int] = field(default_factory=dict)

    @property
    def aliases(self) -> tuple[str, ...]:
        """The name of a model on the Hugging Face Hub, with and without its revision."""
        name = self.load.path
        return (name, name.partition("@")[0]) if MODEL.fullmatch(name) else ()


class Repository:
    """The served models, by name and version.

    An asyncio lock orders the loads. `Version.users` keeps a version loaded across an `await`.

    Args:
        settings: A function that reads models.toml; it is called again for every load.
        audit: Receives records of loaded and rejected models, and request counts.

    Attributes:
        writes_files: Whether responses are written to files, which are not encrypted.
    """

    writes_files = False
    _has_started = False  # whether the first models have been loaded

    def __init__(
        self,
        settings: Callable[[], Settings],
        dispatcher: Dispatcher,
        backend: str,
        audit: AuditedCommand | None = None,
    ) -> None:
        self._audit = audit or AuditedCommand()
        self._read = settings
        self.settings = settings()
        self._dispatcher = dispatcher
        self._backend = backend
        self._models: dict[str, dict[str, Version]] = {}
        self.retired: list[Version] = []  # replaced or unloaded, but still finishing requests
        self._reasons: dict[str, tuple[str, str]] = {}  # name -> state, reason
        self._handles = itertools.count(1)
        self._lock = asyncio.Lock()
        self._reading = asyncio.Lock()  # one helper thread at a time reads and verifies files
        self._opening: list[Worker] = []  # each worker once for each version that it is loading
        dispatcher.on_change.append(lambda: self._background(self._refill()))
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
        """Whether every configured model is served, except those that were explicitly unloaded."""
        wanted = [name for name in self.settings.models if self._reasons.get(name) != UNLOADED]
        is_served = all(version.workload.is_served for version in self.versions())
        return is_served and all(self._models.get(name) for name in wanted)

    def index(self, *, ready: bool = False) -> Iterator[dict[str, str]]:
        """Yield the protocol's repository index; with `ready`, only the loaded versions."""
        for name in dict.fromkeys((*self.settings.models, *self._models)):
            versions = self._models.get(name, {})
            for number, version in versions.items():
                entry = {"name": name, "version": number}
                if version.workload.is_served:
                    yield entry | {"state": READY, "reason": ""}
                elif not ready:
                    yield entry | {"state": UNAVAILABLE, "reason": NO_WORKER}
            if not versions and not ready:
                state, reason = self._reasons.get(name, (UNAVAILABLE, ""))
                yield {"name": name, "version": "", "state": state, "reason": reason}

    # --- loading ---
    async def load_all(self) -> None:
        """Load all models at the start, on all workers at once. Raises ServingError on failure."""
        async with self._lock:
            await _gather(map(self._load, self.settings.models))
            self._has_started = True

    async def load(self, name: str) -> None:
        """Load the versions of a model that `version_policy` selects, and unload the old ones.

        Files that seem unchanged are loaded too, since a model's code may read other files.

        Raises:
            ServingError: Loading failed; the previously loaded versions keep serving.
        """
        async with self._lock:
            await self._load(name)
            self._has_started = True

    async def _load(self, name: str) -> None:
        try:
            self.settings = self._read()
            if name not in self.settings.models:
                raise NotFound(f"failed to load {name[:128]!r}, no such model in the settings")
            self._reasons[name] = (LOADING, "")
            await self._replace_versions(name, self.settings.models[name])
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

    async def _replace_versions(self, name: str, settings: ModelSettings) -> None:
        paths = find_versions(settings, self.settings.folder)
        now: dict[str, Version] = {}
        with ExitStack() as undo:  # if one version fails to load, unload the other new ones
            for number, path in paths.items():
                load, source = await self._read_files(self._locate, path, settings)
                now[number] = await self._open(name, number, settings, load, source)
                undo.callback(self._retire, now[number])
            undo.pop_all()
        for version in self._models.get(name, {}).values():
            self._retire(version)
        self._models[name] = dict(sorted(now.items(), key=lambda item: int(item[0])))

    async def _read_files(self, function: Callable[..., T], *arguments: object) -> T:
        async with self._reading:
            return await asyncio.to_thread(function, *arguments)

    def _locate(self, path: Path, settings: ModelSettings) -> tuple[Load, ModelSource]:
        """Find a model's files, which may download them, and return the request to load it."""
        options = resolve_options(settings, self.settings.folder)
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
            resolve_name(settings.tokenizer, Path(self.settings.folder)),
            options,
            tuple(tensor.spec for tensor in settings.input),
            tuple(tensor.spec for tensor in settings.output),
            settings.allow_nan,
            executes_again=self._has_started and source.kind == "code" and not source.weights,
        )
        return load, source

    async def _open(
        self, name: str, number: str, settings: ModelSettings, load: Load, source: ModelSource
    ) -> Version:
        """Load a model version on its ranks, and register it with the scheduler."""
        handle = next(self._handles)
        workers = self._choose(settings.instances)
        with ExitStack() as opening, ExitStack() as undo:
            for worker in workers:
                self._opening.append(worker)
                opening.callback(self._opening.remove, worker)
            undo.callback(lambda: self._background(self._close_on(workers, handle)))
            with ExitStack() as stack:  # other nodes may not have the site's settings
                await self._read_files(self._admit, source, stack)
                about, *others = await self._open_on_all(workers, handle, load)
            if not all(_is_same_model(about, other) for other in others):
                raise Unavailable(f"the files of {name!r} changed while they were loaded")
            await self._read_files(self._log_loaded, source, name, number)
            spec = decode_json(about.spec, InputSpec) if about.spec else None
            coder = await self._read_files(self._open_coder, name, load, about, spec)
            table = await self._read_files(open_table_input, spec)
            undo.pop_all()
        if spec and spec.opener:
            logger.notice(f"{name!r}: {describe_expected_input(spec.opener)}")
        if about.origin == "signature":
            logger.notice(
                f"the dtypes and shapes of {name!r} are unknown. For clients that read its "
                f"metadata, such as coffea and perf_analyzer, declare models.{name}.input"
            )
        stats = self._choose_statistics(name, number, about)
        kind = RecordWorkload if about.takes_records else BatchWorkload
        workload = kind(handle, Batcher(settings), workers, stats=stats)
        version = Version(name, number, settings, load, about, workload, None, coder, stats)
        version.table = table if settings.max_batch_size else None
        version.classes = list_classes(spec) if spec else about.class_names
        version.column_order = describe_column_order(spec)
        self._schedule(version)
        return version

    def _choose_statistics(self, name: str, number: str, about: Loaded) -> ModelStatistics:
        """Return the statistics of the version that is replaced, unless the model has changed."""
        previous = self._models.get(name, {}).get(number)
        if previous is not None and _is_same_model(previous.about, about):
            return previous.stats
        return ModelStatistics()

    async def _open_on_all(self, workers: list[Worker], handle: int, load: Load) -> list[Loaded]:
        """Load a version on its ranks: one at a time if the others must keep serving."""
        if self._has_started and self._models:
            return [await self._open_on(worker, handle, load) for worker in workers]
        return await _gather(self._open_on(worker, handle, load) for worker in workers)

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
            if load.tokenizer and not about.takes_records:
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

    def count_use(self, version: Version, client: str) -> None:
        """Count a request of an authenticated client; its first goes to the audit log at once."""
        is_first = client not in version.clients
        version.clients[client] = version.clients.get(client, 0) + 1
        if is_first:
            with suppress(MpidlError):  # `tell_counts` tries again, and reports the error
                self._log_use(version, client)

    def _log_use(self, version: Version, client: str) -> None:
        self._audit.add(
            "serve.used",
            object=version.model,
            version=version.number,
            subject=client,
            requests=version.clients[client],
        )
        version.clients[client] = 0

    def _log_counts(self, version: Version) -> None:
        for client, requests in list(version.clients.items()):
            if requests:
                self._log_use(version, client)
            else:
                del version.clients[client]
        if version.outliers is not None:
            version.outliers.tell(self._audit, version.model, version.number)
        stats = version.stats
        now = stats.success.count, stats.fail.count
        before = stats.audited
        if now != before:
            self._audit.add(
                "serve.answered",
                object=version.model,
                version=version.number,
                answers=now[0] - before[0],
                refused=now[1] - before[1],
            )
            stats.audited = now  # only now, so that a failed write is retried next time

    def _choose(self, instances: int) -> list[Worker]:
        """Choose the ranks for a new version, preferring ranks with fewer models."""
        alive = self._by_load()
        if not alive:
            raise Unavailable("cannot load a model: no worker is healthy", remedy="try again later")
        return alive[: instances or None]

    def _by_load(self) -> list[Worker]:
        """Return the live ranks, sorted by their number of models."""
        alive = [worker for worker in self._dispatcher.workers if worker.alive]
        holders = [w for each in self._dispatcher.scheduler.workloads for w in each.workers]
        return sorted(alive, key=(holders + self._opening).count)

    # --- lost and recovered ranks ---
    async def _refill(self) -> None:
        """Load each version that has too few healthy ranks on ranks that do not have it yet."""
        async with self._lock:
            for version in self.versions():
                try:
                    await self._refill_version(version)
                except (MpidlError, OSError) as error:
                    logger.error(f"{version.model!r} cannot be opened on another rank: {error}")

    async def _refill_version(self, version: Version) -> None:
        workload = version.workload
        wanted = version.settings.instances or len(self._dispatcher.workers)
        while sum(worker.alive for worker in workload.workers) < wanted:
            others = [worker for worker in self._by_load() if worker not in workload.workers]
            if not others:
                return
            about = await self._open_on(others[0], workload.handle, version.load)
            if not _is_same_model(about, version.about):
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
        self.retired.append(version)
        await self.wait_idle([version])
        self.retired = [other for other in self.retired if other is not version]
        workload = version.workload
        self._dispatcher.scheduler.remove(workload)
        if version.generation is not None:
            version.generation.close()
        await self._close_on(workload.workers, workload.handle)
        self._log_counts(version)
        self._audit.add("model.unloaded", object=version.model, version=version.number)

    async def _close_on(self, workers: list[Worker], handle: int) -> None:
        """Unload a version from these ranks."""
        for worker in workers:
            if worker.alive:
                await self._close(worker, handle)
            else:  # it may never reply
                self._background(self._close(worker, handle))

    async def _close(self, worker: Worker, handle: int) -> None:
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


async def _gather(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Await calls concurrently. After all have ended, raise the first error, if any."""
    results = []
    for result in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


def _is_same_model(first: Loaded, second: Loaded) -> bool:
    """Compare the descriptions from two workers. A module's trial outputs may be random."""
    if first.is_module:
        return (first.digest, first.file) == (second.digest, second.file)
    return first == second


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
