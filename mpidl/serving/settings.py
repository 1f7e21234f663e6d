"""The server's settings file, models.toml. Setting names follow Triton's model configuration."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from mpidl.base.files import read_toml
from mpidl.base.files.paths import expand_path, map_settings
from mpidl.errors import ConfigError
from mpidl.inference.source import ModelOptions
from mpidl.models.pretrained.hub import MODEL
from mpidl.options import Place, Section
from mpidl.serving.protocol.tensors import DTYPES, MAX_AXES, TensorSpec

Count = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Number = Annotated[int, msgspec.Meta(ge=0, le=1 << 20)]
Microseconds = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
Bytes = Annotated[int, msgspec.Meta(ge=1 << 10, le=1 << 40)]
NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}")
SECURITY_PATHS = ("security.identity", "security.token_file")
VERSION = re.compile(r"[1-9][0-9]{0,17}")


class DeclaredTensor(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A tensor of a module, in the terms of Triton's model configuration."""

    name: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
    data_type: str
    dims: Annotated[
        tuple[Annotated[int, msgspec.Meta(ge=-1, le=1 << 40)], ...],
        msgspec.Meta(max_length=MAX_AXES - 1),
    ]

    @property
    def spec(self) -> TensorSpec:
        """The tensor in the terms of the protocol."""
        datatype = self.data_type.removeprefix("TYPE_").replace("STRING", "BYTES")
        return TensorSpec(self.name, datatype, self.dims)


class ModelSettings(Section, frozen=True):
    """The settings of one served model.

    Attributes:
        path: A model (served as version 1): a run, a checkpoint, net.py:Net, or the folder or hub
            name of a Hugging Face model. Or a folder with one entry per version, named 1, 2, ...
            Relative to models.toml.
        versions: A table of version number -> model, as an alternative to `path`.
        version_policy: Which versions to serve: the "latest" `num_versions`, "all", or the versions
            listed in `specific`.
        num_versions: Number of versions to serve with version_policy = "latest".
        specific: The version numbers to serve with version_policy = "specific".
        outputs: The outputs to compute, as for `mpidl predict --output`. By default the task's
            predictions.
        input: For a module: declares its inputs, as [{name = "x", data_type = "FP32", dims = [3]}].
            `dims` omits the batch axis, and -1 is any size.
        output: For a module: declares the outputs that it returns, in the form of `input`.
        allow_nan: Accept NaN and infinity in inputs and outputs.
        max_batch_size: Maximum number of samples in a batch, and in a single request. 0 means that
            the tensors have no batch axis, and each request runs alone.
        preferred_batch_size: Batch sizes at which a batch starts without waiting for more requests.
        max_queue_delay_microseconds: Dynamic batching: the maximum time that a request waits for
            other requests to join its batch.
        max_queue_size: Maximum number of queued requests; further requests are rejected.
        priority_levels: Number of request priority levels, 1 being the highest. 0 disables
            priorities.
        default_priority_level: Priority of requests that specify none. 0 means the lowest.
        timeout_action: What happens to a request that times out in the queue: REJECT it, or DELAY
            it until all other requests have run.
        default_timeout_microseconds: Queue timeout of requests that specify none. 0 disables it.
        allow_timeout_override: Allow a request to specify a timeout shorter than the default.
        weight: The model's relative share of compute time when models compete for ranks.
        instances: Number of ranks that load the model. 0 means all ranks.
        tokenizer: For a language model: the tokenizer that its data was sharded with. A file or
            folder relative to models.toml, or "owner/model" on the Hugging Face hub. If unset,
            a transformers model uses its own tokenizer, and other models use bytes.
        cache_tokens: Capacity of each rank's KV cache in tokens, shared by all concurrent
            sequences and their prompts. 0 means 16 full-length sequences for a built-in gpt, and no
            limit for a transformers model, whose cache grows on demand.
        cache: For a built-in language model: dtype of the KV cache, "float" or "int8" (a quarter of
            the memory).
        outlier_distance: A sample is an outlier if the root mean square of its normalized inputs is
            at least this value; training data has about 1. 0 disables outlier detection.
        outlier_share: Maximum fraction of outliers among a client's recent samples. Above it,
            requests with outliers are rejected. 1 only counts outliers.
        options: Options for loading the model, as on the command line.
    """

    path: str = ""
    versions: dict[str, str] = {}  # noqa: RUF012 (msgspec copies it)
    version_policy: Literal["latest", "all", "specific"] = "latest"
    num_versions: Count = 1
    specific: tuple[Count, ...] = ()
    outputs: tuple[str, ...] = ()
    input: tuple[DeclaredTensor, ...] = ()
    output: tuple[DeclaredTensor, ...] = ()
    allow_nan: bool = False
    max_batch_size: Number = 32
    preferred_batch_size: tuple[Count, ...] = ()
    max_queue_delay_microseconds: Microseconds = 0
    max_queue_size: Count = 1024
    priority_levels: Annotated[int, msgspec.Meta(ge=0, le=64)] = 0
    default_priority_level: Annotated[int, msgspec.Meta(ge=0, le=64)] = 0
    timeout_action: Literal["REJECT", "DELAY"] = "REJECT"
    default_timeout_microseconds: Microseconds = 0
    allow_timeout_override: bool = True
    weight: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 1.0
    instances: Number = 0
    tokenizer: str = ""
    cache_tokens: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)] = 0
    cache: Literal["float", "int8"] = "float"
    outlier_distance: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    outlier_share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 1.0
    options: ModelOptions = ModelOptions()

    def queue_timeout(self, requested: int, ticks: int = 1) -> int:
        """Return a request's effective timeout, or 0 for none.

        Args:
            requested: The timeout that the request specifies, or 0.
            ticks: The unit of `requested` and of the result, in ticks per microsecond.
        """
        default = self.default_timeout_microseconds * ticks
        requested = requested if self.allow_timeout_override else 0
        return min(requested, default) if requested and default else requested or default

    def check(self, place: Place) -> None:
        """Reject inconsistent settings."""
        if bool(self.path) == bool(self.versions):
            raise place.error(
                f"{'.'.join(place.path)} needs either a path or versions",
                "path",
                remedy='name the run: path = "runs/cnn"',
            )
        for version in self.versions:
            if not VERSION.fullmatch(version):
                remedy = 'number the versions: versions = {1 = "runs/a", 2 = "runs/b"}'
                raise place.error(
                    f"{version!r} is not a valid version number", "versions", remedy=remedy
                )
        if any(size > self.max_batch_size for size in self.preferred_batch_size):
            remedy = "raise max_batch_size"
            what = "a preferred_batch_size is above max_batch_size"
            raise place.error(what, "preferred_batch_size", remedy=remedy)
        if self.default_priority_level > self.priority_levels:
            remedy = f"choose one of 1 to priority_levels ({self.priority_levels})"
            what = f"default_priority_level ({self.default_priority_level}) exceeds priority_levels"
            raise place.error(what, "default_priority_level", remedy=remedy)
        if self.options.batch_size and not self.max_batch_size:
            what = "options.batch_size cannot split tensors that have no batch axis"
            raise place.error(what, "max_batch_size", remedy="remove one of the two settings")
        if self.output and self.outputs:
            what = "output and outputs cannot be combined, since both select the outputs"
            raise place.error(what, "outputs", remedy="remove outputs")
        _check_declared(self.input, "input", place)
        _check_declared(self.output, "output", place)


def _check_declared(tensors: tuple[DeclaredTensor, ...], key: str, place: Place) -> None:
    names = [tensor.name for tensor in tensors]
    if len(set(names)) < len(names):
        what = f"the names of the tensors must be distinct, got {', '.join(names)}"
        raise place.error(what, key, remedy="declare each tensor once")
    for tensor in tensors:
        if tensor.spec.datatype not in DTYPES:
            what = f"the tensor {tensor.name!r} has the unknown data_type {tensor.data_type!r}"
            raise place.error(what, key, remedy=f"choose one of {', '.join(DTYPES)}")


class ServerSettings(Section, frozen=True):
    """Limits and timeouts of the server.

    Attributes:
        max_request_bytes: Maximum size of one request in bytes.
        max_pending_bytes: Maximum total size in bytes of all requests being read, queued or
            answered; further requests are rejected.
        max_streams: Maximum number of open gRPC streams. Each can buffer one incomplete request in
            addition to `max_pending_bytes`.
        in_flight: Maximum number of outstanding batches per rank. With 2, a rank does not idle
            between batches, but batches are smaller.
        body_timeout: Timeout in seconds for a client to send its request, and to read the response.
        drain_timeout: Seconds that pending requests get to finish when the server stops.
        worker_timeout: Seconds after which a rank that has not replied to a batch gets no more
            work, until it replies.
        allowed_hosts: Host names under which browsers may reach a server without an identity, such
            as a proxy's name; ".example.org" matches all subdomains. IP addresses, this machine's
            name and reserved names such as localhost are always allowed.
    """

    max_request_bytes: Bytes = 64 << 20
    max_pending_bytes: Bytes = 1 << 30
    in_flight: Annotated[int, msgspec.Meta(ge=1, le=64)] = 1
    body_timeout: Annotated[float, msgspec.Meta(gt=0, le=86400)] = 30.0
    drain_timeout: Annotated[float, msgspec.Meta(ge=0, le=86400)] = 60.0
    worker_timeout: Annotated[float, msgspec.Meta(gt=0, le=86400)] = 120.0
    allowed_hosts: tuple[str, ...] = ()
    max_streams: Count = 256


class SecuritySettings(Section, frozen=True):
    """Client authentication and rate limits (see docs/guide/security.md).

    Attributes:
        identity: The server's identity, as a name in the key folder or as a path. Without it, the
            server listens only on localhost and requires a single token.
        clients: The accepted client credentials: "certificates", "tokens" or "either" (which means
            tokens over gRPC).
        requests_per_second: Rate limit per client. 0 disables it.
        burst: Number of requests that a client may send at once after a pause.
        failures: Failed authentication attempts after which a client address is locked out, except
            for valid credentials. 0 disables the lockout.
        lock_seconds: Length in seconds of the lockout, and of the window in which failures count.
        token_file: File with the token that `mpidl query` uses by default. A server without an
            identity requires this token instead of a random one.
    """

    identity: str = ""
    clients: Literal["either", "certificates", "tokens"] = "either"
    requests_per_second: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    burst: Count = 100
    failures: Number = 10
    lock_seconds: Annotated[float, msgspec.Meta(gt=0, le=86400)] = 60.0
    token_file: str = ""


class Settings(msgspec.Struct, frozen=True):
    """The contents of models.toml. `folder` is the base of its relative paths."""

    server: ServerSettings
    models: dict[str, ModelSettings]
    folder: str
    security: SecuritySettings = SecuritySettings()


def resolve_name(name: str, folder: Path) -> str:
    """Return a path relative to `folder`; a hub name or `package.module:Net` stays as it is."""
    is_module = re.fullmatch(r"[\w.]+:\w+", name) and ".py:" not in name
    is_hub_name = MODEL.fullmatch(name) and Path(name).suffix not in (".json", ".h5")
    is_local = (folder / name.partition("/")[0]).exists() or Path(name).exists()
    return name if not name or ((is_module or is_hub_name) and not is_local) else str(folder / name)


def load_settings(path: Path, options: ModelOptions | None = None) -> Settings:
    """Read models.toml, or create the settings for a single model with its `options`.

    Raises:
        ConfigError: The file cannot be read, or a setting is unknown or invalid.
    """
    options = options or ModelOptions()
    if path.suffix != ".toml":
        is_named = path.is_dir() or not path.exists()
        name = path.name if path.exists() else re.split("[/:]", str(path).partition("@")[0])[-1]
        model = ModelSettings(
            path=resolve_name(str(path), Path.cwd()),
            tokenizer=str(options.tokenizer or ""),
            options=msgspec.structs.replace(options, tokenizer=None),
        )
        models = {name if is_named and NAME.fullmatch(name) else "model": model}
        return Settings(ServerSettings(), models, str(Path.cwd()))
    if options != ModelOptions():
        what = "the options for loading a model cannot be combined with a models.toml"
        raise ConfigError(what, file=path, remedy="set them in its section [models.NAME.options]")
    return read_settings(read_toml(path), path)


def _expand_paths(model: ModelSettings, section: str, folder: Path) -> ModelSettings:
    """Expand `~` and environment variables, except in paths that exist literally in `folder`."""

    def expand(value: str, key: str) -> str:
        return value if os.path.lexists(folder / value) else expand_path(value, f"{section}.{key}")

    return msgspec.structs.replace(
        model,
        path=expand(model.path, "path"),
        versions={number: expand(value, "versions") for number, value in model.versions.items()},
        tokenizer=expand(model.tokenizer, "tokenizer"),
        options=msgspec.structs.replace(
            model.options,
            weights=expand(model.options.weights, "options.weights"),
            code=expand(model.options.code, "options.code"),
        ),
    )


def read_settings(tree: Mapping[str, Any], path: Path) -> Settings:
    """Validate a parsed models.toml. Raises ConfigError for an unknown or invalid setting."""
    place = Place(origin=lambda name: str(path))
    invalid = partial(ConfigError, where=str(path), file=path)
    if unknown := [key for key in tree if key not in ("server", "security", "models")]:
        remedy = "write [server], [security] and [models.NAME]"
        raise invalid(f"unknown section {unknown[0]!r}", remedy=remedy, setting=unknown[0])
    given, server = tree.get("models", {}), tree.get("server", {})
    security = tree.get("security", {})
    others = isinstance(server, Mapping) and isinstance(security, Mapping)
    if not isinstance(given, Mapping) or not given or not others:
        remedy = "add a section [models.NAME] with path = ..."
        raise invalid("there is no model in the settings", remedy=remedy, setting="models")
    models = {}
    for name, section in given.items():
        if not NAME.fullmatch(name) or not isinstance(section, Mapping):
            remedy = "use letters, digits, '_', '-' and '.'"
            raise invalid(
                f"{name!r} is not a valid model name", remedy=remedy, setting=f"models.{name}"
            )
        model = ModelSettings.read(section, place.inside("models").inside(name))
        models[name] = _expand_paths(model, f"models.{name}", path.parent)
    security = map_settings({"security": security}, SECURITY_PATHS, expand_path)["security"]
    return Settings(
        ServerSettings.read(server, place.inside("server")),
        models,
        str(path.absolute().parent),
        SecuritySettings.read(security, place.inside("security")),
    )
