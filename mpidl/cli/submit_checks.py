"""The checks of `mpidl submit` that need the job's own packages and files.

If the job has a container, `python -m mpidl.cli.submit_checks FILE` runs them in its image. It
replaces the `DraftOrder` in FILE by a `DraftReply`.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
from msgspec import structs

from mpidl.base.files import check_folder, reading, refuse_existing
from mpidl.base.files.decoding import decode_tree
from mpidl.base.log import WarningText, logger, route_notes
from mpidl.cluster.checks import lacks_package
from mpidl.cluster.environment import JobEnvironment, check_job_environment, run_in_image
from mpidl.cluster.profile import ClusterProfile
from mpidl.cluster.program import draft_batch, draft_program, words_of
from mpidl.cluster.schedulers import find_scheduler
from mpidl.cluster.script import JobKind
from mpidl.cluster.shell import find_embedded_container
from mpidl.cluster.sizing import JobOptions, JobWorkload
from mpidl.cluster.submit import JobDraft, draft_run
from mpidl.errors import UNDECODABLE, ConfigError, MpidlError

ERROR_FIELDS = ("what", "where", "remedy", "setting", "file", "option")


@dataclass(frozen=True)
class DraftOrder:
    """A job to check. `launch_options` are a script's options of `mpidl launch`."""

    kind: JobKind
    options: JobOptions
    profile: ClusterProfile
    launch_options: list[str]


@dataclass
class DraftReply:
    """The notes of the checks in an image, and their draft or the `ERROR_FIELDS` of their error."""

    notes: list[str]
    draft: JobDraft | None = None
    error: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def add(self, text: str) -> None:
        texts = self.warnings if isinstance(text, WarningText) else self.notes
        texts.append(str(text))


def draft_job(order: DraftOrder, environment: JobEnvironment) -> JobDraft:
    """Check a job where its packages are, or as far as possible without them.

    Raises:
        MpidlError: The job could not start, or would end at once.
    """
    cluster = order.profile.cluster
    if environment.can_enter:
        return _draft_in_image(order)
    if cluster.container:
        return _draft_without_software(order)
    if container := find_embedded_container(cluster.launcher):
        return _draft_for_launcher(order, container)
    return _draft_here(order)


def _draft_for_launcher(order: DraftOrder, container: str) -> JobDraft:
    """Check a job whose container is part of `cluster.launcher`."""
    if order.kind == "program":
        return _draft_without_software(order)
    # This node's packages come first, since they decide whether such a job requests GPUs.
    try:
        return _draft_here(order)
    except MpidlError as error:
        failure = error
    cluster = structs.replace(order.profile.cluster, launcher="", container=container)
    environment = JobEnvironment()
    with suppress(ConfigError):
        environment = check_job_environment(find_scheduler(cluster.scheduler), cluster)
    if environment.can_enter:
        profile = structs.replace(order.profile, cluster=cluster)
        return _draft_in_image(replace(order, profile=profile))
    if not lacks_package(failure):
        raise failure
    logger.info(f"the job is not fully checked, since this node lacks a package: {failure.what}")
    return _draft_without_software(order)


def _draft_without_software(order: DraftOrder) -> JobDraft:
    return _draft_here(replace(order, options=replace(order.options, has_software=False)))


def _draft_here(order: DraftOrder) -> JobDraft:
    options = order.options
    if order.kind == "train":
        return draft_run(options, order.profile)
    if order.kind == "program":
        return draft_program(options, order.profile, order.launch_options)
    if order.kind == "serve":
        return draft_batch(options, order.profile, _check_server(options))
    draft = draft_batch(options, order.profile, _check_batch(options))
    folders = {str(command.out.parent) for command in _parse_tasks(options)}
    return replace(draft, results=tuple(folders))


def _draft_in_image(order: DraftOrder) -> JobDraft:
    # The image is known to see the working directory. Not every runtime passes standard input on.
    with tempfile.NamedTemporaryFile(prefix=".mpidl-check-", dir=Path.cwd()) as file:
        path = Path(file.name)
        path.write_text(json.dumps(msgspec.to_builtins(order)))
        status = run_in_image(order.profile.cluster, ["-P", "-m", __name__, file.name])
        reply = DraftReply([])
        with suppress(*UNDECODABLE):
            reply = decode_tree(json.loads(path.read_text()), DraftReply)
    for text in reply.notes:
        logger.info(text)
    for text in reply.warnings:
        logger.routed_warning(text)
    if reply.error:
        what, where, remedy, setting, name, option = (
            reply.error.get(key, "") for key in ERROR_FIELDS
        )
        what += " (checked in the image)"
        if Path(name).is_absolute() and Path(name).exists():
            remedy += f"; if the image cannot see {name}, mount it in cluster.container"
        raise ConfigError(
            what, where=where, remedy=remedy, setting=setting, file=name, option=option
        )
    if reply.draft is None:  # a memory limit of this node, or another version of mpidl
        logger.warning(f"the checks in the image are skipped: they ended with exit status {status}")
        return _draft_without_software(order)
    return reply.draft


def _answer_order(path: Path) -> None:
    order = decode_tree(json.loads(path.read_text()), DraftOrder)
    reply = DraftReply([])
    try:
        with route_notes(reply.add):
            reply.draft = _draft_here(order)
    except MpidlError as error:
        reply.error = {key: str(getattr(error, key)) for key in ERROR_FIELDS}
    path.write_text(json.dumps(msgspec.to_builtins(reply)))


def _can_open_inputs(options: JobOptions) -> bool:
    """Return False outside the job's image, and if an earlier job may still write the inputs."""
    return options.has_software and not options.after


def _parse_tasks(options: JobOptions) -> Iterator[Any]:
    """Yield the command of each task of a job that runs one of the `BATCH_COMMANDS`."""
    from mpidl.cli import main

    for task, settings in enumerate(options.sweep or [{}]):
        words = [options.config, *options.arguments, *words_of(settings)]
        given = [word.replace("%a", str(task)) if options.sweep else word for word in words]
        yield main.parse(given)[1]


def _check_server(options: JobOptions) -> JobWorkload:
    """Check the settings of each server of a job, and download its models if needed."""
    from mpidl.inference.source import locate_model
    from mpidl.serving.models.repository import find_versions, resolve_options
    from mpidl.serving.protocol.endpoint import is_loopback

    endpoints, kinds = set(), set()
    for command in _parse_tasks(options):
        if (place := command.endpoint or command.models) in endpoints:
            what = "each server of an array must have its own endpoint file"
            raise ConfigError(what, option="--endpoint", remedy="add --endpoint endpoint-%a.json")
        endpoints.add(place)
        settings = command.to_options().load()
        for model in settings.models.values() if _can_open_inputs(options) else ():
            for path in find_versions(model, settings.folder).values():
                kinds.add(locate_model(path, resolve_options(model, settings.folder)).kind)
        if is_loopback(command.host) and command.channel is None:
            logger.info(
                "only clients on the server's first node can reach it; for other nodes, add "
                "--identity and --host 0.0.0.0 (docs/reference/serving.md), or --channel"
            )
    is_module = True if kinds - {"checkpoint"} else None
    return JobWorkload(command.backend, is_module=is_module, has_front_end=True)


def _check_batch(options: JobOptions) -> JobWorkload:
    """Check the command line of each task of a batch job, and download its model if needed."""
    from mpidl.data.custom.names import is_custom_dataset
    from mpidl.inference.source import locate_model

    outputs = set()
    for command in _parse_tasks(options):
        if command.out is None or command.out in outputs:
            what = "a job requires an output file of its own, from which it can resume"
            raise ConfigError(what, option="--out", remedy="add --out FILE; in an array, use %a")
        if command.restart or getattr(command, "watch", None):
            what = "--restart and --watch cannot be used in a job that is requeued"
            raise ConfigError(what, remedy="omit them; to start over, delete the .partial file")
        outputs.add(command.out)
        for option, file in {"--out": command.out, "--errors": command.errors}.items():
            if file is not None:
                check_folder(file)
                refuse_existing(file, overwrite=command.overwrite, option=option)
        data = getattr(command, "data", None) or getattr(command, "prompts", None) or ()
        for path in data if isinstance(data, tuple) else [Path(data)]:
            with reading(path):
                if _can_open_inputs(options) and not is_custom_dataset(str(path)):
                    path.stat()
        source = None
        if _can_open_inputs(options):
            source = locate_model(command.checkpoint, command.model)
    is_module = True if source and source.kind != "checkpoint" else None
    return JobWorkload(command.backend, is_module=is_module)


if __name__ == "__main__":
    _answer_order(Path(sys.argv[1]))
