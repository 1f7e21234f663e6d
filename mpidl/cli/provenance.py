"""Builds, signs and verifies the provenance bundle of a checkpoint.

The format is SLSA provenance v1 (slsa.dev/provenance/v1) in an in-toto statement. Its subjects are
the checkpoint and each parameter, and its dependencies are the data and the code.
"""

from __future__ import annotations

import math
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from mpidl import checkpoint as ckpt
from mpidl.base.files import reading
from mpidl.base.files.decoding import decode_json
from mpidl.checkpoint.file.format import compute_digest
from mpidl.checkpoint.origin import JobOrigin, Text
from mpidl.errors import CheckpointError, SecurityError
from mpidl.options import Place
from mpidl.security.signing.envelope import AGAIN, IN_TOTO, MAX_BYTES, Envelope
from mpidl.security.signing.signer import Signer
from mpidl.security.signing.trusted import Signatory, TrustedSigners
from mpidl.storage.reading import content_sha256
from mpidl.storage.settings import AuditConfig

NAME = "provenance.json"
STATEMENT: Final = "https://in-toto.io/Statement/v1"
PREDICATE: Final = "https://slsa.dev/provenance/v1"
BUILD: Final = "urn:mpidl:training:1"
STATE = "state"  # subject name of the layers' non-trainable state
Sha256 = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]


class Digests(msgspec.Struct, frozen=True):
    """Digests of a resource, by hash algorithm."""

    sha256: Sha256


class DigestedResource(msgspec.Struct, frozen=True):
    """A named resource and its digest."""

    name: Text
    digest: Digests


class External(msgspec.Struct, frozen=True):
    """SLSA external parameters: the run's configuration and the checkpoint's step."""

    configuration: dict[str, Any]
    step: Annotated[int, Meta(ge=0)]


class Internal(msgspec.Struct, frozen=True):
    """SLSA internal parameters: the code, data and environment of the training jobs, in order."""

    jobs: Annotated[tuple[JobOrigin, ...], Meta(min_length=1, max_length=10_000)]


class Definition(msgspec.Struct, frozen=True):
    """SLSA build definition: the inputs of training."""

    buildType: Literal["urn:mpidl:training:1"]
    externalParameters: External
    internalParameters: Internal
    resolvedDependencies: tuple[DigestedResource, ...]


class Builder(msgspec.Struct, frozen=True):
    """SLSA builder: the mpidl release that trained the model."""

    id: Text


class Details(msgspec.Struct, frozen=True):
    """SLSA run details. The byproduct is the audit log entry of the checkpoint."""

    builder: Builder
    byproducts: tuple[DigestedResource, ...] = ()


class BuildPredicate(msgspec.Struct, frozen=True):
    """SLSA provenance v1."""

    buildDefinition: Definition
    runDetails: Details


class Provenance(msgspec.Struct, frozen=True):
    """An in-toto statement about a checkpoint.

    Attributes:
        subject: The checkpoint, then its arrays: parameters by name, and the state of layers.
    """

    kind: Literal["https://in-toto.io/Statement/v1"] = msgspec.field(name="_type")
    subject: Annotated[tuple[DigestedResource, ...], Meta(min_length=2)]
    predicateType: Literal["https://slsa.dev/provenance/v1"]
    predicate: BuildPredicate

    @property
    def chosen(self) -> External:
        """Return the configuration and step."""
        return self.predicate.buildDefinition.externalParameters

    @property
    def jobs(self) -> tuple[JobOrigin, ...]:
        """Return the jobs that trained the model."""
        return self.predicate.buildDefinition.internalParameters.jobs

    @property
    def arrays(self) -> dict[str, str]:
        """Digests of parameters and state, by name."""
        return {resource.name: resource.digest.sha256 for resource in self.subject[1:]}


def describe_checkpoint(path: Path) -> Provenance:
    """Return the provenance of a checkpoint.

    Raises:
        CheckpointError: The checkpoint cannot be read or does not record its origin.
        SecurityError: The run's audit log has no entry for the checkpoint.
    """
    saved = ckpt.read_checkpoint(path)
    meta = saved.meta
    if not meta.origins:
        raise CheckpointError(
            "does not record the code and data that it was trained with",
            file=path,
            remedy="train with this version of mpidl, or resume the run for at least one step",
        )
    dependencies = {("mpidl", job.code): None for job in meta.origins}
    dependencies |= {pair: None for job in meta.origins for pair in job.data.items()}
    with reading(path):
        whole = DigestedResource(path.name, Digests(content_sha256(path)))
    arrays = [DigestedResource(name, Digests(digest)) for name, digest in digests(saved).items()]
    definition = Definition(
        BUILD,
        External(meta.config, meta.step),
        Internal(meta.origins),
        tuple(DigestedResource(name, Digests(digest)) for name, digest in dependencies),
    )
    builder = Builder(f"urn:mpidl:{meta.origins[-1].environment['mpidl']}")
    details = Details(builder, _audited(meta.config, whole.digest.sha256))
    return Provenance(STATEMENT, (whole, *arrays), PREDICATE, BuildPredicate(definition, details))


def digests(saved: ckpt.Checkpoint) -> dict[str, str]:
    """Return the SHA-256 of each parameter and of the layer state in a checkpoint."""
    values, by_name = saved.buffers["parameters"], {}
    for name, (start, shape) in saved.meta.parameters.items():
        by_name[name] = compute_digest(values[start : start + math.prod(shape)])
    if STATE in saved.buffers:
        by_name[STATE] = compute_digest(saved.buffers[STATE])
    return by_name


def _audited(config: dict[str, Any], digest: str) -> tuple[DigestedResource, ...]:
    """Return the checkpoint's audit log entry, if the run had auditing enabled."""
    tree = config.get("security", {}).get("audit", {})
    audit = AuditConfig.read(tree, Place(("security", "audit")))
    if not audit.folder:
        return ()
    from mpidl.security.audit.folder import read_logs

    folder = Path(audit.folder)
    logs = read_logs(folder, Path(audit.heads or folder), None)
    for scan in logs.scans.values():
        for record, line in zip(scan.records, scan.digests, strict=True):
            if record.digest == digest and record.action == "checkpoint.saved":
                return (DigestedResource(f"audit log {record.event}", Digests(line)),)
    raise SecurityError(
        "the run had auditing enabled, but no audit log has an entry for this checkpoint",
        file=audit.folder,
        remedy="restore the logs in security.audit.folder",
    )


def seal(provenance: Provenance, signer: Signer) -> bytes:
    """Sign the provenance and return the encoded bundle."""
    return signer.sign(msgspec.json.encode(provenance), IN_TOTO).encode() + b"\n"


def open_bundle(path: Path, trusted: TrustedSigners) -> tuple[Provenance, Signatory]:
    """Verify a bundle and return its provenance and signer.

    Raises:
        SecurityError: The signer is not trusted, or the content is not a provenance statement.
        DataError: The file cannot be read.
    """
    with reading(path), open(path, "rb") as file:
        raw = file.read(MAX_BYTES + 1)
    envelope = Envelope.decode(raw.removesuffix(b"\n"), str(path))
    signatory = trusted.verify(envelope, IN_TOTO, str(path))
    try:
        return decode_json(envelope.payload, Provenance), signatory
    except (ValueError, RecursionError) as error:
        raise SecurityError(
            "is not the provenance bundle of a training run", file=path, remedy=AGAIN
        ) from error
