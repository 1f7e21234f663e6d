"""Keeps deprecated module paths importable, with a warning."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from mpidl.compat.moved import MOVED_IN_FIFTH, MOVED_IN_FOURTH, MOVED_IN_NINTH, current_path
from mpidl.compat.names import warn
from mpidl.compat.rows import FIFTH, FOURTH, NINTH, SECOND, THIRD, find
from mpidl.compat.tables import names_of

Table = tuple[tuple[str, str, str], ...]

# Rows are (deprecated package, current package, modules). "old>new" marks a renamed module, and a
# module that was split appears once for each part.
MOVED_IN_SECOND: Table = (
    ("mpidl.cluster", "mpidl.comm", "signals"),
    (
        "mpidl.data",
        "mpidl.data",
        "importers>sources.source importers>formats importers>formats.idx",
    ),
    (
        "mpidl.nn",
        "mpidl",
        "activation>nn attention>nn composite>nn conv>nn dense>nn embedding>nn loss>nn norm>nn "
        "pool>nn recurrent>nn reshape>nn spectral>nn",
    ),
    ("mpidl.optim", "mpidl", "layerwise>optim"),
    (
        "mpidl.sync",
        "mpidl",
        "allreduce>sync async_gossip>sync gossip>sync hogwild>sync independent>sync local_sgd>sync "
        "parameter_server>sync remote_server>sync replicas>sync zero>sync",
    ),
    ("mpidl.train", "mpidl", "config"),
)
MOVED_IN_THIRD: Table = (
    ("mpidl", "mpidl", "settings>environment"),
    ("mpidl.backend", "mpidl.backend.tables", "augment_table>augment"),
    ("mpidl.backend.cuda", "mpidl.backend.cuda.products", "gemm>cublas"),
    ("mpidl.cli", "mpidl.cli", "renew_root>key_actions"),
    ("mpidl.data.formats", "mpidl.data.series", "series>windows"),
    ("mpidl.train", "mpidl.report", "runs"),
    ("mpidl.comm", "mpidl.comm", "own_environment>context"),
    ("mpidl.data", "mpidl.data.order", "drawing loader members poisson sampler strata training"),
    (
        "mpidl.data",
        "mpidl.data.prepare",
        "apart fields index look split validate views writer",
    ),
    (
        "mpidl.data",
        "mpidl.data.schema",
        "manifest manifest>field meaning missing moments part>field",
    ),
    ("mpidl.data", "mpidl.data.sources", "alike>examine in_place>examine in_place>attributes"),
    (
        "mpidl.data",
        "mpidl.data.storage",
        "chunks direct folder hdf5 mixture native reader sealed_rows shard_file written_file",
    ),
    ("mpidl.data.staging", "mpidl.data.storage", "copy>node_copy partial stream>pieces"),
    ("mpidl.data.staging", "mpidl.data.staging", "worker>holding"),
    ("mpidl.data.formats", "mpidl.data.sources", "channels image_files masks source words>labels"),
    ("mpidl.fault", "mpidl.fault", "roll>presence seats>assignment"),
    ("mpidl.inference", "mpidl.inference.inputs", "ids raw samples"),
    ("mpidl.inference", "mpidl.inference.jobs", "job sharded shares watch"),
    ("mpidl.inference", "mpidl.inference.quantization", "fold int8 quantize quantized"),
    ("mpidl.inference", "mpidl.inference.results", "output sealed_store store"),
    ("mpidl.parallel", "mpidl.parallel.losses", "cross_entropy relative_l2"),
    ("mpidl.parallel", "mpidl.parallel.pipeline", "cut lending neighbors schedule simulate wire"),
    ("mpidl.security", "mpidl.security.audit", "journal"),
    ("mpidl.security", "mpidl.security.authority", "enrolment requests succession"),
    (
        "mpidl.security",
        "mpidl.security.channel",
        "aead credentials encrypted_ranks handshake records sealed_messages>messages "
        "secure_comm>comm session",
    ),
    (
        "mpidl.security",
        "mpidl.security.identity",
        "certificates der former jws keystore names revocation subject validation",
    ),
    ("mpidl.security", "mpidl.security.policy", "access objects signed_policy tokens"),
    (
        "mpidl.security",
        "mpidl.security.sealing",
        "key_files sealed_file>reader sealed_format>format sealed_writer>writer sealing_keys>keys",
    ),
    ("mpidl.security", "mpidl.checkpoint", "code"),
    ("mpidl.security", "mpidl.security.signing", "envelope signer statement trusted"),
    ("mpidl.serving", "mpidl.serving.access", "limits login secured tls"),
    ("mpidl.serving", "mpidl.serving.client", "folder_client>folder query"),
    (
        "mpidl.serving",
        "mpidl.serving.endpoints",
        "channel grpc http http_access intake json_body metrics text_body write",
    ),
    ("mpidl.serving", "mpidl.serving.load", "load_client>client load_grpc>grpc load_rest>rest"),
    ("mpidl.serving", "mpidl.serving.models", "describe repository versions"),
    ("mpidl.serving", "mpidl.serving.protocol", "endpoint errors messages tensors"),
    ("mpidl.serving", "mpidl.serving.scheduling", "batcher latency outliers queue stats"),
    (
        "mpidl.serving",
        "mpidl.serving.workers",
        "bell>transport dispatch generation line>transport link>transport model texts worker",
    ),
    ("mpidl.task", "mpidl.task", "statistics>spec"),
    ("mpidl.train", "mpidl", "checkpoint"),
    ("mpidl.train", "mpidl.assembly", "build divided_forward evaluate inputs own_rows"),
    ("mpidl.train", "mpidl.checkpoint", "origin"),
    ("mpidl.train", "mpidl.comm", "signals"),
    ("mpidl.train", "mpidl.fault", "watching>limits"),
    ("mpidl.train", "mpidl.checkpoint.snapshot", "placing>placement run_arrays"),
    ("mpidl.train", "mpidl.data", "admission"),
    ("mpidl.train", "mpidl.train.feed", "augmented>augmentation shares staged>data_sets teacher"),
    (
        "mpidl.train",
        "mpidl.train.observers",
        "audited>audit events recorded>flight simulated>faults usual>defaults",
    ),
    (
        "mpidl.train",
        "mpidl.train.recovery",
        "copies>snapshots memory>snapshots remembering>snapshots",
    ),
    ("mpidl.train", "mpidl.train.state", "course>folder position restoring>restorer saving>saver"),
    (
        "mpidl.train",
        "mpidl.train.step",
        "accumulation apart>asynchronous divided engine passes shared_state",
    ),
    (
        "mpidl.train.checkpoint",
        "mpidl.checkpoint",
        "attempts>restarts interval>retention restarts retention",
    ),
    (
        "mpidl.train.checkpoint",
        "mpidl.checkpoint.file",
        "blocks format layout loader reader sealed writer",
    ),
    (
        "mpidl.train.checkpoint",
        "mpidl.checkpoint.snapshot",
        "selection snapshot",
    ),
    (
        "mpidl.train.checkpoint",
        "mpidl.checkpoint.stores",
        "node_files>node_memory partners>partner",
    ),
)


def every_module(table: Table = MOVED_IN_SECOND + MOVED_IN_THIRD) -> Iterator[tuple[str, str]]:
    """Yield the deprecated and the current name of each module in `table`."""
    for old, new, names in table:
        for name in names.split():
            former, _, present = name.partition(">")
            target = f"{new}.{present or former}"
            yield f"{old}.{former}", current_path(target)


def find_module(name: str) -> ModuleSpec | None:
    """Return the import spec (PEP 451) of a deprecated module name, or None."""
    for since, moved in (
        (FOURTH, MOVED_IN_FOURTH),
        (FIFTH, MOVED_IN_FIFTH),
        (NINTH, MOVED_IN_NINTH),
    ):
        if name in moved:
            return ModuleSpec(name, _Loader([current_path(name)], since), is_package=True)
    for since, table in ((SECOND, MOVED_IN_SECOND), (THIRD, MOVED_IN_THIRD)):
        if parts := [new for old, new in every_module(table) if old == name]:
            return ModuleSpec(name, _Loader(parts, since), is_package=True)
    return None


class _FormerModule(ModuleType):
    """Stands in for a deprecated module, and forwards attribute access to its replacements."""

    _parts: list[str]

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__"):
            if row := names_of(self.__name__).get(name):
                warn(f"{self.__name__}.{name} is outdated since mpidl {row.since}: use {row.new}")
                return find(row.by or f"{self._parts[0]}:{row.new}")
            for part in self._parts:
                with suppress(AttributeError):
                    return getattr(import_module(part), name)
        raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")


class _Loader(Loader):
    def __init__(self, parts: list[str], since: str) -> None:
        self.parts = parts
        self.since = since

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        warn(f"{spec.name} is outdated since mpidl {self.since}: import {' or '.join(self.parts)}")
        module = _FormerModule(spec.name, import_module(self.parts[0]).__doc__)
        module._parts = self.parts
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Do nothing: attributes are resolved on access."""
