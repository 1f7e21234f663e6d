"""Keeps a writer's samples encrypted for the recipients of all that the program has decrypted."""

from __future__ import annotations

from dataclasses import replace

from mpidl.base.log import logger
from mpidl.comm.context import Context
from mpidl.comm.objects import largest
from mpidl.data.writing.store import GrowingDataset
from mpidl.errors import DataError, SecurityError
from mpidl.storage import PLAINTEXT, Protection, choose_protection, current_operation


class WriterRecipients:
    """Narrows the recipients until the first commit, and afterwards rejects stricter inputs."""

    def __init__(self, dataset: GrowingDataset, context: Context, *, is_shared: bool) -> None:
        self._dataset = dataset
        self._context = context
        self._is_shared = is_shared
        self._agreed = PLAINTEXT

    def begin(self, stored: Protection | None) -> None:
        """Choose the recipients, given those of the existing samples. Collective."""
        required = self._choose(self._context)
        with self._context.fail_together("sealing for the recipients"):
            if stored is not None:
                self._dataset.spool.protect(stored)
            self._apply(required)
            if self._context.is_root:
                self._check_settings(required)
        self._agreed = self._dataset.spool.protection

    def follow_alone(self) -> None:
        """Take account of the files that this rank has decrypted since the last call."""
        if self._dataset.spool.protection.list_new_inputs():
            self._apply(self._choose(None))

    def follow_together(self) -> None:
        """Take account of the files that any rank has decrypted since the last call. Collective."""
        if largest(self._context.comm, len(self._agreed.list_new_inputs())):
            required = self._choose(self._context)
            with self._context.fail_together("sealing for the recipients"):
                self._apply(required)
            self._agreed = self._dataset.spool.protection

    def _choose(self, context: Context | None) -> Protection:
        return choose_protection((), context, stored=current_operation().security.require_sealed)

    def _apply(self, required: Protection) -> None:
        dataset = self._dataset
        current = dataset.spool.protection
        recipients = current.recipients
        if not current.satisfies(required):
            recipients = tuple(r for r in required.recipients if not current or r in recipients)
            if dataset.history.is_durable or not recipients:
                names = ", ".join(recipient.name for recipient in required.recipients)
                raise SecurityError(
                    f"further samples must be encrypted for {names} alone, but others can read "
                    "the samples that are already stored",
                    file=dataset.folder,
                    remedy="write a new dataset, and open encrypted inputs before its first commit",
                )
        if recipients and self._is_shared:
            what = "a shared file cannot be sealed (encrypted) while several ranks write it"
            raise DataError(what, option="shared", remedy="omit shared=True")
        inputs = (*current.inputs, *required.inputs)
        dataset.spool.protect(replace(required, recipients=recipients, inputs=inputs))

    def _check_settings(self, required: Protection) -> None:
        operation = current_operation()
        security = operation.security
        operation.load_signer()  # a missing key must not surface after hours of simulation
        folder = self._dataset.folder
        if not required.satisfies(self._dataset.spool.protection):
            logger.notice(f"{folder} keeps its recipients; 'mpidl rewrap' changes them")
        if security.require_sealed and not required:
            logger.warning(
                f"readers will reject {folder} until it is encrypted: set security.seal_for"
            )
        if security.require_signatures and not security.sign_checkpoints:
            remedy = "set security.sign_checkpoints, or run 'mpidl sign'"
            logger.warning(f"readers and writers will reject {folder} until it is signed: {remedy}")
