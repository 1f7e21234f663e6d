"""The section `[security]`: what protects a run, and what it leaves behind."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self

import msgspec
from msgspec.structs import replace

from mpidl.comm.context import Context
from mpidl.comm.protected import CHANNELS
from mpidl.environment import SECURITY
from mpidl.errors import ConfigError, SecurityError
from mpidl.extras import load_extra
from mpidl.files import read_toml
from mpidl.options import SET, OneOf, Place, Positive, Section
from mpidl.paths import expand_settings
from mpidl.registry import Choice, Registry
from mpidl.storage.sealed import require

if TYPE_CHECKING:
    from mpidl.security.signing.signer import Signer
    from mpidl.security.signing.trusted import TrustedSigners

OFF = "off"


class ChannelConfig(Choice, frozen=True):
    """How messages between ranks are protected.

    Attributes:
        name: "tls-like": certificates on both sides, fresh keys, every message encrypted and
            authenticated (see docs/how-to/protection.md); "off".
        options: The options of the chosen channel.
    """

    KEY: ClassVar[str] = "name"
    REGISTRY: ClassVar[Registry[Any]] = CHANNELS
    NONE: ClassVar[str] = OFF

    name: Annotated[str, OneOf(CHANNELS, OFF)] = OFF

    def within(self, site: ChannelConfig) -> ChannelConfig:
        """This channel, protecting no less than the site's."""
        if OFF in (self.name, site.name):
            return self if site.name == OFF else site
        own: Any = self.options
        return msgspec.structs.replace(self, options=own.within(site.options))


def open_channel(context: Context, channel: ChannelConfig, agreed: Any = None) -> Context:
    """Protect the messages of a job from here on. Collective.

    Args:
        context: The ranks; where the environment has protected them already, they stay so.
        agreed: What all ranks must have alike, such as the configuration; plain values.

    Returns:
        The ranks to use from now on.

    Raises:
        SecurityError: A rank is not trusted, or is protected less than the settings ask for.
    """
    if channel.name == OFF:
        return context
    binding = msgspec.msgpack.encode(agreed, order="deterministic")
    opened: Context = channel.chosen(channel.options).open(context, binding)
    return opened


def check_open(context: Context, channel: ChannelConfig) -> None:
    """Refuse to go on unprotected where the settings ask for protection.

    Raises:
        SecurityError: So it would be.
    """
    if channel.name != OFF and context.channel == OFF:
        raise SecurityError(
            "the settings ask for encrypted ranks, but the channel was not opened",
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
    """The audit log. The section's `identity` signs its heads.

    Attributes:
        folder: Where each job writes a log of its own; empty: there is no audit.
        heads: Where signed heads are kept, best out of reach of those who can write to folder; by
            default in folder.
        every: Records between signed heads.
    """

    NEEDS: ClassVar[dict[str, tuple[str, tuple[Any, ...]]]] = {
        "heads": ("folder", SET),
        "every": ("folder", SET),
    }

    folder: str = ""
    heads: str = ""
    every: Positive = 64


class SecurityConfig(Section, frozen=True):
    """What protects a run.

    Attributes:
        channel: How messages between ranks are protected.
        key_folder: Folder of identities, or of one, whose keys open sealed files; by default that
            of MPIDL_KEYS.
        seal_for: Recipients of the checkpoints: names of identities in that folder, or paths of
            sealing certificates. A resumed run then takes sealed checkpoints only. By default the
            recipients that all encrypted inputs have in common.
        require_sealed: Refuse data and checkpoints that are not sealed.
        require_signatures: Use no data set, checkpoint or weights unless somebody in trusted has
            signed it.
        trusted: Whom signatures are accepted from: "site", all in the site who may sign; or PEM
            files of public keys, of other root certificates and their revocation lists.
        identity: Who signs: a folder in `MPIDL_KEYS`, or the PEM file of a private key; by default
            the job (`MPIDL_JOB_CERTIFICATE`), else the identity with the user's name.
        sign_checkpoints: Sign each checkpoint as it is written.
        enforce_policy: Ask the site's policy whether `identity` may do what it does, and read each
            data set; best in the file of `MPIDL_SECURITY`, which holds for every command.
        audit: The audit log.
        plaintext: Write unencrypted checkpoints and reports although inputs are encrypted.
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

    def to_tree(self) -> dict[str, Any]:
        """Return the settings; `plaintext` only if it is set, since earlier releases lack it."""
        tree = super().to_tree()
        return {key: value for key, value in tree.items() if key != "plaintext" or value}

    def check(self, place: Place) -> None:
        """A recipient is named once; signatures need somebody who is believed."""
        if len(set(self.seal_for)) < len(self.seal_for):
            raise place.error(
                f"{place.name('seal_for')} names a recipient twice",
                "seal_for",
                remedy="name each once",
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
        """Use these keys, and refuse what is not sealed, in this process from now on.

        Raises:
            SecurityError: A key can be read by others.
        """
        if self.key_folder or self.seal_for or self.require_sealed:
            self.use_keys()
            require(self.require_sealed)

    def use_keys(self) -> None:
        """Use the keys of `key_folder`, if it is set, in this process from now on."""
        if self.key_folder:
            from mpidl.security.sealing.keys import use

            use(self.key_folder)

    def choose(self, identity: str | None = None, trusted: Sequence[str] = ()) -> Self:
        """These settings with what a command line says in place of them.

        Args:
            identity: Who signs; None: as these settings say.
            trusted: Whom signatures are accepted from; empty: as these settings say.
        """
        chosen = {"identity": identity or self.identity, "trusted": tuple(trusted) or self.trusted}
        return replace(self, **chosen)

    def load_signer(self) -> Signer:
        """The key of `identity`, to sign with.

        Raises:
            MpidlError: There is no such identity, or its key cannot be used.
        """
        load_extra("cryptography", "signing")
        from mpidl.security.signing.signer import load_signer

        return load_signer(self.identity)

    def load_trusted(self) -> TrustedSigners:
        """The keys and roots of `trusted`; where it is empty, the site, if there is one.

        Raises:
            ConfigError: Nobody is trusted.
            SecurityError: A file cannot be used.
        """
        load_extra("cryptography", "verifying signatures")
        from mpidl.security.identity.keystore import site_folder
        from mpidl.security.signing.trusted import SITE, TrustedSigners

        if not self.trusted and not (site_folder() / "root.pem").is_file():
            raise ConfigError(
                "no trusted signer is named",
                option="--trusted",
                remedy="add --trusted FILE, the signer's public key or root certificate",
            )
        return TrustedSigners.load(self.trusted or (SITE,))

    @property
    def is_on(self) -> bool:
        """Whether anything of signatures and audit is wanted."""
        return self.require_signatures or self.sign_checkpoints or bool(self.audit.folder)

    def within(self, site: SecurityConfig) -> Self:
        """These settings where the site's leave a choice: a run cannot weaken what holds for all.

        Args:
            site: What holds for every command.
        """
        changes: dict[str, Any] = {
            "channel": self.channel.within(site.channel),
            "identity": self.identity or site.identity,
        }
        if site.require_signatures:
            changes |= {"require_signatures": True, "trusted": site.trusted}
        if site.require_sealed:
            changes["require_sealed"] = True
        if site.seal_for:
            everybody = tuple(dict.fromkeys((*self.seal_for, *site.seal_for)))
            changes |= {"seal_for": everybody, "key_folder": self.key_folder or site.key_folder}
        if site.require_sealed or site.seal_for:
            changes["plaintext"] = False
        if site.enforce_policy:
            changes["enforce_policy"] = True
        if site.sign_checkpoints:
            changes["sign_checkpoints"] = True
        if site.audit.folder:
            changes["audit"] = site.audit
        return replace(self, **changes)


def site_security(context: Context | None = None) -> SecurityConfig:
    """What `MPIDL_SECURITY` says, which holds for every command; nothing where it is not set.

    Args:
        context: The ranks, which all get what rank 0 finds (collective): launchers do not pass all
            variables to other nodes. None: this process asks for itself.

    Raises:
        ConfigError: The file cannot be read, or a setting is impossible.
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
            "has to be one section [security]", "trusted", remedy="move all settings into it"
        )
    return SecurityConfig.read(expand_settings(tree, SECURITY_PATHS)["security"], place)
