"""Sets up TLS-like encryption of the messages between ranks, using the job's certificate."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, Self

from msgspec import Meta
from msgspec.structs import replace

from mpidl.base.environment import CHANNEL, JOB_CERTIFICATE
from mpidl.base.extras import load_extra
from mpidl.comm import mpi, objects
from mpidl.comm.activity import Activity, watched
from mpidl.comm.context import Context, protect
from mpidl.comm.nodes.encryption import missing_certificate, set_awaiting_certificate
from mpidl.comm.protected import is_protected
from mpidl.errors import ExpiredError, SecurityError
from mpidl.options import Place as Setting
from mpidl.options import Section
from mpidl.security.channel.comm import NAME, SecureComm
from mpidl.security.channel.handshake import (
    MAX_BYTES,
    SIGNATURE,
    Credentials,
    Handshake,
    Participant,
    Secrets,
)
from mpidl.security.channel.records import KeyLimits
from mpidl.security.channel.session import Session

if TYPE_CHECKING:
    from cryptography import x509


def load_credentials(named: str = "") -> Credentials:
    """Load the job's certificate and key, and the site's root for verifying other ranks.

    Args:
        named: A folder, or the name of a subfolder of the key folder; by default
            `MPIDL_JOB_CERTIFICATE`.

    Raises:
        SecurityError: The certificate is missing or invalid, or the key is readable by others.
    """
    named = named or JOB_CERTIFICATE.value
    if not named:
        raise missing_certificate()
    load_extra("cryptography", "encrypted ranks")
    from mpidl.security.identity.identity import SiteTrust, load_identity
    from mpidl.security.identity.lifetime import explain_renewal, has_only_expired
    from mpidl.security.signing.signer import find_folder

    identity = load_identity(find_folder(named))
    trust = SiteTrust.load()

    def verify(chain: Sequence[x509.Certificate]) -> str:
        subject = trust.verify(chain, "job-rank")
        return f"{subject.site}/{subject.submitter}/{subject.name}"

    try:
        return Credentials(identity.chain, identity.key, verify(identity.chain), verify)
    except ExpiredError as error:
        if not has_only_expired(identity.chain, "job-rank"):
            raise
        remedy = f"{explain_renewal(find_folder(named))}; then submit the job again"
        raise error.replace(remedy=remedy) from error


BOOT = Path("/proc/sys/kernel/random/boot_id")  # names a running Linux kernel
Scope = Literal["nodes", "all"]
# For each communicator that the site's file has encrypted: its options, and the plain context
_opened_for_site: dict[object, tuple[EncryptedRanks.Options, Context]] = {}


class EncryptedRanks:
    """Encrypts and authenticates messages between ranks (docs/guide/security.md)."""

    class Options(Section, frozen=True):
        """Options of the channel.

        Attributes:
            scope: Which messages are encrypted. "nodes": only messages between nodes, so ranks on
                one node still use shared memory; "all": every message.
            certificate: Folder with the job's certificate and key, or its name in the key folder.
                By default `MPIDL_JOB_CERTIFICATE`.
            rekey_records: Number of encrypted records (up to 4 MiB each) after which a key is
                replaced.
        """

        scope: Scope = "nodes"
        certificate: str = ""
        rekey_records: Annotated[int, Meta(ge=1 << 10, le=1 << 32)] = 1 << 20

        def within(self, site: Self) -> Self:
            """Return these options, tightened to be at least as strict as the site's."""
            return replace(
                self,
                scope="all" if site.scope == "all" else self.scope,
                certificate=self.certificate or site.certificate,
                rekey_records=min(self.rekey_records, site.rekey_records),
            )

    def __init__(self, options: Options) -> None:
        self.options = options

    @classmethod
    def from_environment(cls) -> EncryptedRanks:
        """Create the channel with the scope in `MPIDL_CHANNEL`. Raises ConfigError if it is
        invalid.
        """
        place = Setting(origin=lambda name: CHANNEL.name, remedy="write nodes, all or off")
        return cls(cls.Options.read({"scope": CHANNEL.value}, place))

    def open_for_site(self, context: Context) -> Context:
        """Like `open`, but a run's settings may later choose stricter options. Collective."""
        opened = self.open(context)
        if opened is not context:
            _opened_for_site[opened.comm] = self.options, context
        return opened

    def open(self, context: Context, binding: bytes = b"") -> Context:
        """Agree on keys with all ranks and return a context with encrypted messages. Collective.

        Args:
            binding: Bytes that must be identical on all ranks.

        Raises:
            SecurityError: On every rank, if any rank fails authentication.
        """
        scope = self.options.scope
        earlier = _opened_for_site.get(context.comm) if is_protected(context.comm) else None
        if earlier is not None and (options := self.options.within(earlier[0])) != earlier[0]:
            opened = EncryptedRanks(options).open_for_site(earlier[1])
            return protect(context, opened.comm, opened.channel)
        if context.channel != "off":
            if scope == "all" != context.channel:
                raise SecurityError(
                    f"messages of the ranks are encrypted between nodes only ({CHANNEL.name}), but "
                    "the "
                    'settings ask for scope = "all"',
                    setting="security.channel.scope",
                    remedy=f"set {CHANNEL.name}=all",
                )
            return context
        limits = KeyLimits(self.options.rekey_records)
        session = Session(self._agree(context, binding), context.rank, scope, limits)
        set_awaiting_certificate(False)
        if not any(session.protects(rank) for rank in range(context.size)):
            return protect(context, context.comm, scope)
        mpi.before_finalize(session.outbox.flush)
        name = hashlib.sha256(b"mpidl ranks").digest()[:NAME]
        raw = mpi.load().Intracomm(context.comm).Clone()
        comm = SecureComm(raw, name, session, list(range(context.size)))
        watched(comm, Activity(comm, "encrypted job"))  # type: ignore[arg-type]
        comm.Barrier()  # the first encrypted messages, which reveal mismatched keys
        return protect(context, comm, scope)

    def _agree(self, context: Context, binding: bytes) -> Secrets:
        """Run the handshake. Collective."""
        with context.fail_together("reading the certificate of the job"):
            node = f"{BOOT.read_text().strip() if BOOT.exists() else ''}/{context.node}"
            place = Participant(context.rank, context.size, node, self.options.scope, binding)
            handshake = Handshake(load_credentials(self.options.certificate), place)
        comm = context.comm
        hellos = objects.allgather(comm, handshake.hello, bytes, limit=MAX_BYTES)
        with context.fail_together("checking the other ranks' handshake messages"):
            signature = handshake.sign(hellos)
        signatures = objects.allgather(comm, signature, bytes, limit=2 * SIGNATURE)
        with context.fail_together("authenticating the other ranks"):
            return handshake.finish(signatures)
        raise AssertionError(
            "unreachable: fail_together must raise an error if the handshake fails"
        )
