"""The `[security]` settings section, and the site-wide settings in `MPIDL_SECURITY`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self

import msgspec
from msgspec.structs import replace

from mpidl.base.environment import JOB_CERTIFICATE, SECURITY
from mpidl.base.extras import load_extra
from mpidl.base.files import read_toml
from mpidl.base.files.paths import expand_settings
from mpidl.base.log import logger
from mpidl.base.registry import Choice, Registry
from mpidl.comm.nodes.encryption import (
    has_traffic,
    missing_certificate,
    requested_scope,
    set_awaiting_certificate,
)
from mpidl.comm.protected import CHANNELS
from mpidl.comm.rank_context import Context
from mpidl.errors import ConfigError, MpidlError, SecurityError
from mpidl.options import SET, OneOf, Place, Positive, Section
from mpidl.storage.sealed import require

if TYPE_CHECKING:
    from mpidl.security.signing.signer import Signer
    from mpidl.security.signing.trusted import TrustedSigners

OFF = "off"


class ChannelConfig(Choice, frozen=True):
    """Encryption of the messages between ranks.

    Attributes:
        name: "tls-like": authenticate ranks with certificates, and encrypt and authenticate their
            messages (see docs/guide/security.md); "off": no encryption.
        options: The options of the chosen channel.
    """

    KEY: ClassVar[str] = "name"
    REGISTRY: ClassVar[Registry[Any]] = CHANNELS
    NONE: ClassVar[str] = OFF

    name: Annotated[str, OneOf(CHANNELS, OFF)] = OFF

    @property
    def scope(self) -> str:
        """The messages that are encrypted: "off", "nodes" or "all"."""
        return str(getattr(self.options, "scope", OFF))

    def within(self, site: ChannelConfig) -> ChannelConfig:
        """Return these settings, tightened to be at least as strict as the site-wide settings."""
        if OFF in (self.name, site.name):
            return self if site.name == OFF else site
        options: Any = self.options
        return msgspec.structs.replace(self, options=options.within(site.options))


def open_channel(context: Context, channel: ChannelConfig, agreed: Any = None) -> Context:
    """Start encrypting the job's messages, and return the context to use. Collective.

    Args:
        context: The current context. It is returned unchanged if it is already encrypted.
        agreed: Plain values that must be identical on all ranks, such as the configuration.

    Raises:
        SecurityError: A rank fails authentication, or the open channel is weaker than required.
    """
    if channel.name == OFF:
        return context
    binding = msgspec.msgpack.encode(agreed, order="deterministic")
    opened: Context = channel.chosen(channel.options).open(context, binding)
    return opened


def open_site_channel(context: Context) -> Context:
    """Start the encryption that the site's file of any rank requires. Collective.

    Without a certificate, no data may be sent until the settings of a run have named one.
    """
    with context.fail_together("reading the site's security settings"):
        channel = site_security().channel
    for tree in context.allgather_object(channel.to_tree(), dict[str, Any]):
        channel = channel.within(ChannelConfig.read(tree, Place(("security", "channel"))))
    if not has_traffic(channel.scope, context.size, context.nodes):
        return context
    options: Any = channel.options
    if all(context.allgather_object(bool(options.certificate or JOB_CERTIFICATE.value), bool)):
        opened: Context = channel.chosen(options).open_for_site(context)
        return opened
    set_awaiting_certificate(True)
    if context.is_root:
        logger.notice(
            f"{SECURITY.name} requires encrypted messages, but {JOB_CERTIFICATE.name} is not set: "
            "encryption starts once security.channel.certificate has been read"
        )
    return context


def check_job_lifetime(security: SecurityConfig, ranks: int, nodes: int, seconds: float) -> None:
    """Log a note if a job's certificate or the revocation list expires within `seconds`."""
    scopes = (security.channel.scope, requested_scope())
    is_required = any(has_traffic(scope, ranks, nodes) for scope in scopes)
    named = getattr(security.channel.options, "certificate", "") or JOB_CERTIFICATE.value
    try:
        if is_required and not named:
            raise missing_certificate()
        if named:
            load_extra("cryptography", "checking the job's certificate")
            from mpidl.security.identity.lifetime import describe_expiries
            from mpidl.security.signing.signer import find_folder

            for text in describe_expiries(find_folder(named), seconds):
                logger.info(text)
    except MpidlError as error:  # cluster.setup may provide other keys
        if is_required:
            logger.info(f"the job fails, unless its nodes have other keys than this one: {error}")


def check_open(context: Context, channel: ChannelConfig) -> None:
    """Raise SecurityError if the settings require encryption between ranks but it is not active."""
    if channel.name != OFF and context.channel == OFF:
        raise SecurityError(
            "the settings ask for encrypted messages between ranks, but the channel was not opened",
            setting="security.channel",
            remedy="call mpidl.storage.open_channel first, or set MPIDL_CHANNEL",
        )


SECURITY_PATHS = tuple(
    f"security.{key}"
    for key in (
        *("key_folder", "seal_for", "trusted", "identity"),
        *("audit.folder", "audit.heads", "channel.certificate"),
    )
)


class AuditConfig(Section, frozen=True):
    """The tamper-evident audit log, which is signed by `security.identity`.

    Attributes:
        folder: Folder in which each job writes its audit log. Empty disables auditing.
        heads: Folder for the signed heads (checkpoints of the log's hash chain). Ideally not
            writable by those who can write the logs. By default `folder`.
        every: Number of audit records between two signed heads.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = {
        "heads": ("folder", SET),
        "every": ("folder", SET),
    }

    folder: str = ""
    heads: str = ""
    every: Positive = 64


class SecurityConfig(Section, frozen=True):
    """Encryption, signatures, access control and auditing of a run.

    Attributes:
        channel: Encryption of the messages between ranks.
        key_folder: Folder with the keys that decrypt files: one identity, or a folder of
            identities. By default MPIDL_KEYS.
        seal_for: Encrypt checkpoints for these recipients, given as identity names or as paths of
            sealing certificates. Resuming then accepts only encrypted checkpoints. By default the
            recipients that all encrypted inputs have in common.
        require_sealed: Reject datasets and checkpoints that are not encrypted.
        require_signatures: Reject datasets, checkpoints and weights that are not signed by a signer
            in `trusted`.
        trusted: The trusted signers: "site" for all members of the site who may sign, or PEM files
            with public keys, root certificates and revocation lists.
        identity: The identity that signs: a folder in `MPIDL_KEYS`, or the PEM file of a private
            key. By default the job's (`MPIDL_JOB_CERTIFICATE`), or else the one named after the
            user.
        sign_checkpoints: Sign each checkpoint when it is written.
        enforce_policy: Check the site's access policy before `identity` runs a command or reads a
            dataset. Best set in the `MPIDL_SECURITY` file, which applies to every command.
        audit: The audit log.
        plaintext: Write unencrypted checkpoints and reports even if inputs are encrypted.
    """

    channel: ChannelConfig = ChannelConfig.read({}, Place())
    key_folder: str = ""
    seal_for: tuple[str, ...] = ()
    require_sealed: bool = False
    require_signatures: bool = False
    trusted: tuple[str, ...] = ()
    identity: str = ""
    sign_checkpoints: bool = False
    enforce_policy: bool = False
    audit: AuditConfig = AuditConfig()
    plaintext: bool = False

    def check(self, place: Place) -> None:
        """Reject duplicate recipients and conflicting settings."""
        if len(set(self.seal_for)) < len(self.seal_for):
            raise place.error(
                f"{place.name('seal_for')} names a recipient twice",
                "seal_for",
                remedy="name each recipient once",
            )
        if self.plaintext and (self.seal_for or self.require_sealed):
            other = place.name("seal_for" if self.seal_for else "require_sealed")
            what = f"{place.name('plaintext')} cannot be combined with {other}"
            raise place.error(what, "plaintext", remedy="remove one of the two")
        if self.require_signatures and not self.trusted:
            raise place.error(
                f"{place.name('require_signatures')} is true, but {place.name('trusted')} is empty",
                "require_signatures",
                remedy=f'set {place.name("trusted")} = ["site"], or name PEM files of public keys',
            )

    def apply(self) -> None:
        """Apply `key_folder` and `require_sealed` to this process from now on."""
        if self.key_folder or self.seal_for or self.require_sealed:
            self.use_keys()
            require(self.require_sealed)

    def use_keys(self) -> None:
        """Make this process decrypt files with the keys in `key_folder`, if that is set."""
        if self.key_folder:
            from mpidl.security.sealing.keys import use

            use(self.key_folder)

    def choose(self, identity: str | None = None, trusted: Sequence[str] = ()) -> Self:
        """Return these settings with command-line overrides; empty arguments change nothing."""
        chosen = {"identity": identity or self.identity, "trusted": tuple(trusted) or self.trusted}
        return replace(self, **chosen)

    def load_signer(self) -> Signer:
        """Load the signing key of `identity`. Raises MpidlError if it is missing or unusable."""
        load_extra("cryptography", "signing")
        from mpidl.security.signing.signer import load_signer

        return load_signer(self.identity)

    def load_trusted(self) -> TrustedSigners:
        """Load the signers in `trusted`. If it is empty, trust the site's certificate authority.

        Raises:
            ConfigError: There is no trusted signer.
            SecurityError: A file cannot be used.
        """
        load_extra("cryptography", "verifying signatures")
        from mpidl.security.identity.keystore import site_folder
        from mpidl.security.signing.trusted import SITE, TrustedSigners

        if not self.trusted and not (site_folder() / "root.pem").is_file():
            raise ConfigError(
                "cannot verify signatures: no trusted signer is named",
                option="--trusted",
                remedy="add --trusted FILE, the signer's public key or root certificate",
            )
        return TrustedSigners.load(self.trusted or (SITE,))

    def within(self, site: SecurityConfig) -> Self:
        """Merge in the site-wide settings, which a run can make stricter but cannot relax."""
        changes: dict[str, Any] = {
            "channel": self.channel.within(site.channel),
            "identity": self.identity or site.identity,
            "require_sealed": self.require_sealed or site.require_sealed,
            "enforce_policy": self.enforce_policy or site.enforce_policy,
            "sign_checkpoints": self.sign_checkpoints or site.sign_checkpoints,
        }
        if site.require_signatures:
            changes |= {"require_signatures": True, "trusted": site.trusted}
        if site.seal_for:
            everybody = tuple(dict.fromkeys((*self.seal_for, *site.seal_for)))
            changes |= {"seal_for": everybody, "key_folder": self.key_folder or site.key_folder}
        if site.require_sealed or site.seal_for:
            changes["plaintext"] = False
        if site.audit.folder:
            changes["audit"] = site.audit
        return replace(self, **changes)


def site_security(context: Context | None = None) -> SecurityConfig:
    """Return the site-wide settings from the `MPIDL_SECURITY` file, or the defaults if unset.

    Args:
        context: If given, rank 0 reads the file and broadcasts it (collective), because launchers
            do not pass all environment variables to other nodes.

    Raises:
        ConfigError: The file cannot be read, or a setting is invalid.
    """
    if context is not None:
        doing = "reading the site's security settings"
        tree = context.on_root(lambda: site_security().to_tree(), doing, dict[str, Any])
        return SecurityConfig.read(tree, Place(("security",)))
    if not SECURITY.value:
        return SecurityConfig()
    path = Path(SECURITY.value)
    tree = read_toml(path, f"{SECURITY.name}: {path}")
    place = Place(("security",), origin=lambda name: str(path))
    if set(tree) != {"security"} or not isinstance(tree["security"], dict):
        raise place.error(
            "must contain only the section [security]",
            "trusted",
            remedy="move all settings into that section",
        )
    return SecurityConfig.read(expand_settings(tree, SECURITY_PATHS)["security"], place)
