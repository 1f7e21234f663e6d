"""Implements the subcommands of `mpidl keys`, one function each."""

from __future__ import annotations

import re
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from cryptography import x509

from mpidl.base.files import check_folder, reading, writing
from mpidl.base.log import logger
from mpidl.errors import ConfigError, SecurityError, nearest
from mpidl.security.authority import authority, enrolment, requests
from mpidl.security.identity import keystore
from mpidl.security.identity.certificates import fingerprint
from mpidl.security.identity.identity import SiteTrust, key_folder, load_identity
from mpidl.security.identity.keystore import load_certificates
from mpidl.security.identity.names import PURPOSES, RULES, WORD, Purpose, check_kind, check_name
from mpidl.security.identity.validation import holder
from mpidl.security.policy.access import (
    load_policy,
    policy_file,
    sign_policy,
    signature_file,
)
from mpidl.security.policy.tokens import make_token

if TYPE_CHECKING:
    from mpidl.cli.keys import (
        InitKeys,
        InstallKeys,
        IssueKeys,
        MakeToken,
        RenewRoot,
        RequestKeys,
        RevokeKeys,
        RotateKeys,
        ShowKeys,
    )

Result = dict[str, Any]
SOON = timedelta(days=7)
KINDS = ("person", "service", "node")


def init(args: InitKeys) -> Result:
    """Create the certificate authority of a site."""
    name = check_name(args.site, "site")
    authority.check_new()
    passphrase = keystore.ask_passphrase(f"the root of {args.site}", new=True)
    with writing(authority.authority_folder()):
        created = authority.create(
            name, passphrase, _lifetime(args) or RULES["site"].usual, args.list_days
        )
    return {
        "site": args.site,
        "root": fingerprint(created.root),
        "lines": [
            f"the authority of {args.site} is in {created.folder}: back it up, keep it offline",
            f"the public files are in {created.site}; SHA-256 of the root certificate:",
            f"  {fingerprint(created.root)}",
        ],
    }


def issue(args: IssueKeys) -> Result:
    """Issue certificates for a person, service, node, job or certificate request."""
    if args.job:
        return _issue_job(args, args.job)
    if args.by:
        raise ConfigError(
            "--by works with --job only", where="", option="--by", remedy="omit --by, or add --job"
        )
    if args.request:
        return _issue_request(args, args.request)
    kind, name = _kind_and_name(args)
    folder = args.out or key_folder(name)
    _check_passphrase(args, kind)
    enrolment.check_empty(folder)
    opened = authority.open_authority()
    check_name(opened.name.site, check_kind(kind), name)
    passphrase = None if args.no_passphrase else keystore.ask_passphrase(name, new=True)
    keys = requests.NewKeys.generate(kind, submits=args.submit)
    request = requests.read_request(_request(keys, args).encode(), "request")
    with writing(folder):
        asked = requests.Enrolment(keys, request, passphrase, _lifetime(args))
        chains = enrolment.enroll(opened, folder, asked)
    return _issued(chains, folder)


def _issue_job(args: IssueKeys, job: str) -> Result:
    if args.host or args.submit or args.tokens or not args.by:
        raise ConfigError(
            "--job requires --by, and cannot be combined with --host, --submit or --tokens",
            where="mpidl keys issue --job",
            option="--job",
            remedy="name the submitter with --by; omit --host, --submit and --tokens",
        )
    folder = args.out or key_folder(job)
    with writing(folder):
        by = _identity_folder(args.by)
        name = enrolment.issue_job(by, job, _lifetime(args), folder, renews=args.replace)
    chain = load_certificates(folder / "certificate.pem")
    return _issued({"certificate": chain}, folder) | {"name": str(name)}


def _issue_request(args: IssueKeys, file: Path) -> Result:
    if args.out is None:
        raise ConfigError(
            "--request requires an output folder for the certificates",
            where="mpidl keys issue --request",
            option="--request",
            remedy="name a new folder with --out, for 'mpidl keys install'",
        )
    with reading(file):
        content = file.read_bytes()[: requests.MAX_REQUEST + 1]
    request = requests.read_request(content, str(file))
    enrolment.check_empty(args.out)
    with writing(args.out):
        opened = authority.open_authority()
        chains = enrolment.certify(opened, request, _lifetime(args), replaces=args.replace)
        keystore.make_folder(args.out, 0o755)
        enrolment.install(args.out, chains)
    return _issued(chains, args.out)


def request(args: RequestKeys) -> Result:
    """Generate keys and a certificate request."""
    kind, name = _kind_and_name(args)
    check_name("site", check_kind(kind), name)
    folder = key_folder(name)
    _check_passphrase(args, kind)
    enrolment.check_empty(folder)
    check_folder(args.out)
    passphrase = None if args.no_passphrase else keystore.ask_passphrase(name, new=True)
    keys = requests.NewKeys.generate(kind, submits=args.submit)
    with writing(args.out):
        keys.save(folder, passphrase)
        text = _request(keys, args).encode()
        keystore.write_public(folder / enrolment.REQUEST, text)
        keystore.write_public(args.out, text)
    line = f"keys in {folder}; have {args.out} certified: 'mpidl keys issue --request'"
    return {"name": f"{kind}:{name}", "request": str(args.out), "lines": [line]}


def install(args: InstallKeys) -> Result:
    """Install issued certificates in the folder of their keys."""
    folder = _identity_folder(args.name)
    roles = (*requests.ROLES, enrolment.BROWSER)
    files = {role: args.folder / f"{role}.pem" for role in roles}
    chains = {role: load_certificates(path) for role, path in files.items() if path.exists()}
    following = enrolment.next_folder(folder)
    rotates = following.is_dir()
    enrolment.check_answer(following if rotates else folder, chains, args.folder)
    trust = SiteTrust.load()
    trust.verify(chains["certificate"], _purpose(chains["certificate"][0]))
    for role in enrolment.SINGLE.keys() & chains.keys():
        trust.verify(chains[role], enrolment.SINGLE[role])
    with writing(folder):
        enrolment.install(following if rotates else folder, chains)
        if rotates:
            enrolment.put_in_place(folder, following)
    return _issued(chains, folder)


def revoke(args: RevokeKeys) -> Result:
    """Revoke certificates and tokens, and sign a new revocation list even if it is unchanged."""
    serials = {_serial(text) for text in args.serial}
    opened = authority.open_authority()
    if args.name:
        serials |= {certificate.serial_number for certificate in opened.issued(args.name)}
    with writing(opened.site):
        number = opened.revoke(serials, args.list_days)
    line = f"{len(serials)} revoked; list number {number}: distribute {opened.site / 'revoked.crl'}"
    return {"revoked": [f"{serial:040x}" for serial in sorted(serials)], "number": number} | {
        "lines": [line]
    }


def _serial(text: str) -> int:
    digits = text.lower().replace(":", "")
    if not re.fullmatch(r"[0-9a-f]{1,40}", digits):
        raise ConfigError(
            f"{text[:80]!r} is not the serial number of a certificate or token",
            option="--serial",
            remedy="copy it from 'mpidl keys show', or 'openssl x509 -serial -noout -in FILE'",
        )
    return int(digits, 16)


def rotate(args: RotateKeys) -> Result:
    """Replace the keys and certificates of an identity."""
    folder = _identity_folder(args.name)
    old = load_certificates(folder / "certificate.pem")[0]
    kind, name = holder(old).kind, holder(old).name
    passphrase = keystore.passphrase_of(folder / "key.pem", name)
    if passphrase is not None:
        keystore.load_key(folder / "key.pem", passphrase)
    if kind == "job":
        raise ConfigError(
            "the keys of a job cannot be rotated",
            file=folder,
            remedy="renew its certificates with 'mpidl keys issue --job NAME --by USER --replace'",
        )
    keys = requests.NewKeys.generate(kind, submits=(folder / enrolment.SUBMIT_KEY).exists())
    text = keys.request(kind, name, hosts=_hosts(old), tokens=_has_purpose(old, "tokens"))
    if args.out is not None:
        if args.revoke:
            raise ConfigError(
                "certificates can be revoked only on the machine of the certificate authority",
                option="--revoke",
                remedy="omit --revoke here, and run 'mpidl keys revoke' there",
            )
        return _rotate_elsewhere(args.name, args.out, keys, passphrase, text)
    request = requests.read_request(text.encode(), "request")
    opened = authority.open_authority()
    before = {certificate.serial_number for certificate in opened.issued(name)}
    with writing(folder):
        asked = requests.Enrolment(keys, request, passphrase, _lifetime(args))
        chains = enrolment.rotate(opened, folder, asked)
        number = opened.revoke(before, args.list_days) if args.revoke else None
    result = _issued(chains, folder) | {"revoked": number}
    result["lines"] += (
        [f"  the earlier certificates are revoked: list number {number}"] if args.revoke else []
    )
    return result


def _rotate_elsewhere(
    name: str, out: Path, keys: requests.NewKeys, passphrase: bytes | None, text: str
) -> Result:
    """Generate new keys, and a certificate request for an authority on another machine.

    The old keys stay in use until the new certificates are installed.
    """
    check_folder(out)
    following = enrolment.next_folder(_identity_folder(name))
    with writing(following):
        if following.exists():  # left by an earlier request that was never installed
            shutil.rmtree(following)
        keys.save(following, passphrase)
        keystore.write_public(following / enrolment.REQUEST, text.encode())
        keystore.write_public(out, text.encode())
    line = f"have {out} certified ('mpidl keys issue --replace --request'), then install it"
    return {"name": name, "request": str(out), "revoked": None, "lines": [line]}


def renew_root(args: RenewRoot) -> Result:
    """Create a new root certificate, or revoke the previous root with --end-former."""
    opened = authority.open_authority()
    if args.end_former:
        with writing(opened.site):
            number = authority.end_former(opened, args.list_days)
        line = f"the previous root is revoked: distribute {opened.site} (list number {number})"
        return {"number": number, "lines": [line]}
    policy = policy_file()
    if signature_file(policy).exists():
        load_policy(SiteTrust.load())  # verify first, so that a tampered policy is not signed
    passphrase = keystore.ask_passphrase(f"the new root of {opened.name.site}", new=True)
    with writing(opened.site):
        renewed = authority.succeed(opened, passphrase, _lifetime(args), args.list_days)
        if signature_file(policy).exists():
            sign_policy(policy, renewed)
    return {
        "root": fingerprint(renewed.root),
        "lines": [
            f"distribute {renewed.site}; SHA-256 of the new root: {fingerprint(renewed.root)}",
            "certificates of the former root are valid until 'mpidl keys renew-root --end-former':",
            "  reissue all certificates before then ('mpidl keys rotate')",
        ],
    }


def show(args: ShowKeys) -> Result:
    """Check and list certificates."""
    trust = SiteTrust.load()
    until, number = trust.revocations.until, trust.revocations.number
    browsers = keystore.site_folder() / authority.CERTIFICATE
    lines = [
        f"site {trust.site}: root until {trust.root.not_valid_after_utc:%F}, SHA-256 "
        f"{fingerprint(trust.root)}",
        *(["certificates of the former root are valid too"] if trust.former else []),
        f"list of revoked certificates: number {number}, {len(trust.revocations.serials)} of them, "
        f"until {until:%F %T} UTC",
        *(_explain_browsers(browsers) if browsers.exists() else []),
    ]
    folders = (
        [_identity_folder(args.name)] if args.name else sorted(keystore.keys_folder().glob("[!.]*"))
    )
    shown, notes = [], []
    for folder in (folder for folder in folders if (folder / "certificate.pem").exists()):
        entry = _identity_status(folder, trust)
        shown.append(entry)
        lines.append(f"{entry['name']}: {entry['state']}; {folder}")
        notes += [f"{folder}: {entry['problem']}"] if entry["problem"] else []
    problems = len(notes)
    notes += _expiry_warning(
        "the list of revoked certificates", trust.revocations.until.isoformat()
    )
    for entry in shown:
        notes += [] if entry["problem"] else _expiry_warning(entry["name"], entry["until"])
    result = {"site": trust.site, "number": number, "until": until.isoformat(), "identities": shown}
    result["browser_root"] = str(browsers) if browsers.exists() else None
    return result | {"lines": lines, "notes": notes, "status": 1 if problems else 0}


def _explain_browsers(path: Path) -> list[str]:
    """Return instructions for importing the browser root certificate at `path`."""
    return [
        f"browsers open its servers after an import of {path}",
        f"  (SHA-256 {fingerprint(load_certificates(path)[0])}):",
        "  Firefox: Settings > Privacy & Security > View Certificates > Authorities > Import",
        "  Chrome, Edge: chrome://certificate-manager > Installed by you > Import",
    ]


def _expiry_warning(what: str, until: str) -> list[str]:
    """Return a warning if `what` expires within a week."""
    left = datetime.fromisoformat(until) - datetime.now(UTC)
    rounded = timedelta(seconds=max(0, int(left.total_seconds())))
    return [f"{what} ends in {rounded}"] if left < SOON else []


def _identity_status(folder: Path, trust: SiteTrust) -> Result:
    """Return the status of the identity whose keys are in `folder`."""
    chain = load_certificates(folder / "certificate.pem")
    others = [load_certificates(path) for path in folder.glob("*-certificate.pem")]
    end = min(each[0].not_valid_after_utc for each in (chain, *others))
    problem = ""
    try:
        trust.verify(chain, _purpose(chain[0]))
        for path in folder.glob("*.pem"):
            if path.name in requests.KEY_FILES:
                keystore.read_private(path)
    except SecurityError as error:
        problem = str(error)
    state = f"refused: {problem.splitlines()[0]}" if problem else f"valid until {end:%F %T} UTC"
    serial = f"{chain[0].serial_number:040x}"
    name = str(holder(chain[0]))
    return {"name": name, "serial": serial, "until": end.isoformat()} | {
        "state": state,
        "problem": problem,
    }


def token(args: MakeToken) -> Result:
    """Create a signed access token."""
    check_folder(args.out)
    signer = load_identity(_identity_folder(args.by))
    subject = SiteTrust.load().verify(signer.chain, "tokens")
    lifetime = timedelta(seconds=args.lifetime)
    text = make_token(signer, args.subject, args.audience, args.role, lifetime)
    with writing(args.out):
        keystore.write_private(args.out, text.encode() + b"\n")
    try:
        keystore.read_private(args.out, len(text) + 1)
    except SecurityError as error:  # other clients, and a copy elsewhere, can still use it
        logger.warning(f"'mpidl query' will reject the token in this folder: {error}")
    lines = [f"a token of {args.subject} for {args.audience}, signed by {subject}: {args.out}"]
    return {"subject": args.subject, "audience": args.audience, "lines": lines}


def _lifetime(args: Any) -> timedelta | None:
    return timedelta(seconds=args.lifetime) if args.lifetime is not None else None


def _kind_and_name(args: IssueKeys | RequestKeys) -> tuple[str, str]:
    """Return the kind and name of the identity given on the command line."""
    return next((kind, getattr(args, kind)) for kind in KINDS if getattr(args, kind) is not None)


def _identity_folder(name: str) -> Path:
    """Return the key folder of an identity.

    Raises:
        ConfigError: The name is invalid or has no keys.
    """
    folder = key_folder(name)
    if not WORD.fullmatch(name) or not folder.is_dir():
        names = sorted(path.name for path in keystore.keys_folder().glob("[!.]*"))
        raise ConfigError(
            f"there are no keys of the identity {name[:80]!r}",
            file=keystore.keys_folder(),
            remedy=nearest(name, names) if names else "'mpidl keys issue' or 'request' makes them",
        )
    return folder


def _check_passphrase(args: IssueKeys | RequestKeys, kind: str) -> None:
    """Reject --no-passphrase for the keys of a person."""
    if args.no_passphrase and kind == "person":
        raise ConfigError(
            "the keys of a person are always encrypted",
            option="--no-passphrase",
            remedy="omit it; only keys of jobs, services and nodes may be unencrypted",
        )


def _request(keys: requests.NewKeys, args: IssueKeys | RequestKeys) -> str:
    kind, name = _kind_and_name(args)
    return keys.request(kind, name, hosts=args.host, tokens=args.tokens)


def _purpose(certificate: x509.Certificate) -> Purpose:
    return "server" if holder(certificate).kind == "node" else "sign"


def _hosts(certificate: x509.Certificate) -> tuple[str, ...]:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = map(str, names.get_values_for_type(x509.IPAddress))
    return (*names.get_values_for_type(x509.DNSName), *addresses)


def _has_purpose(certificate: x509.Certificate, purpose: Purpose) -> bool:
    usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    return PURPOSES[purpose] in usages


def _issued(chains: enrolment.Chains, folder: Path) -> Result:
    """Return the command result that describes newly issued certificates."""
    first = chains["certificate"][0]
    end = {role: chain[0].not_valid_after_utc for role, chain in chains.items()}
    lines = [f"{holder(first)}: {folder}"]
    lines += [f"  {role} until {when:%F %T} UTC" for role, when in end.items()]
    if enrolment.BROWSER in chains:
        lines += ["  'mpidl keys show' says how to open this server in browsers"]
    return {
        "name": str(holder(first)),
        "folder": str(folder),
        "serials": {role: f"{chain[0].serial_number:040x}" for role, chain in chains.items()},
        "until": {role: when.isoformat() for role, when in end.items()},
        "lines": lines,
    }
