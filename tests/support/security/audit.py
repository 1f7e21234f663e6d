"""Signs and verifies audit logs."""

from __future__ import annotations

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ed25519

from mpidl.security.audit.folder import read_logs
from mpidl.security.signing.signer import Signer
from mpidl.security.signing.trusted import TrustedSigners

KEY = ed25519.Ed25519PrivateKey.generate()
SIGNER = Signer(KEY, name="ada")
TRUSTED = TrustedSigners({SIGNER.sign(b"", "").hint: KEY.public_key()})


def problems(folder: Path, heads: Path | None = None) -> list[str]:
    return [str(one) for one in read_logs(folder, heads or folder, TRUSTED).findings]
