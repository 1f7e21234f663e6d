"""Registries and settings sections that accept user code in addition to built-in names."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any, ClassVar, Self, TypeVar

from mpidl.base.registry import Choice, Registry
from mpidl.base.usercode.allowed import find_code
from mpidl.base.usercode.code import Code, forget_execution, is_code
from mpidl.errors import ConfigError, nearest
from mpidl.options import Place

T = TypeVar("T")


class OpenRegistry(Registry[T]):
    """A `Registry` that also accepts references to user code, such as "net.py:Net".

    Args:
        adapter: "package.module:name" of the function that turns a `Code` into a registry entry.

    Attributes:
        codes: The most recently read version of each name.
    """

    def __init__(self, kind: str, setting: str, entries: Mapping[str, str], adapter: str) -> None:
        super().__init__(kind, setting, entries)
        self._adapter = adapter
        self.codes: dict[str, Code] = {}
        self._versions: dict[tuple[str, str], Code] = {}
        self._adapted: dict[Code, T] = {}

    def find(self, name: str, sha256: str = "") -> Code:
        """Read the current version of the code that a name refers to.

        Args:
            sha256: The required checksum; "" accepts any.

        Raises:
            ConfigError: The code is not allowed to run, see `find_code`.
        """
        code = self.codes[name] = find_code(name, sha256, self.setting)
        self._versions[name, code.sha256] = code
        return code

    def version(self, name: str, sha256: str) -> Code:
        """Return the version of the code that has this checksum. Several versions may be in use."""
        return self._versions.get((name, sha256)) or self.find(name, sha256)

    def __getitem__(self, name: str) -> T:
        """Return an entry. User code is executed on first access."""
        if not is_code(name):
            return super().__getitem__(name)
        return self.adapt(self.codes.get(name) or self.find(name))

    def adapt(self, code: Code) -> T:
        """Execute a user's code once, and return the registry entry that it defines."""
        if code not in self._adapted:
            module, _, attribute = self._adapter.partition(":")
            adapt = getattr(importlib.import_module(module), attribute)
            self._adapted[code] = adapt(code, code.load())
        return self._adapted[code]

    def forget(self, name: str) -> None:
        """Make the next access to a user's code execute its file again."""
        for code in [code for code in self._adapted if code.name == name]:
            del self._adapted[code]
            forget_execution(code)

    def __contains__(self, name: object) -> bool:
        return is_code(name) or super().__contains__(name)

    def check(self, name: Any, where: str = "") -> None:
        """Reject an unknown built-in name. User code is checked when it is loaded."""
        if not is_code(name):
            super().check(name, where)


class OpenChoice(Choice, frozen=True):
    """A settings section whose `name` selects a built-in implementation or a user's code.

    Attributes:
        code: SHA-256 of the file that `name` refers to, if that is custom code. Set automatically.
            Checkpoints store it and run no other code.
    """

    SECTION: ClassVar[str]

    code: str = ""

    @property
    def chosen(self) -> Any:
        """Return the implementation, in the version that matches this section's checksum."""
        code, registry = self.found(), self.REGISTRY
        if code is not None and isinstance(registry, OpenRegistry):
            return registry.adapt(code)
        return registry[getattr(self, self.KEY)]

    def has_other_code(self, before: Mapping[str, Any]) -> bool:
        """Return whether the custom code differs from this section's code in a checkpoint."""
        known, code = before.get("code", ""), self.found()
        # A stored checksum may cover only the file itself, without its imports.
        return bool(known) and code is not None and known not in (self.code, code.file_sha256)

    def check_same(self, before: Mapping[str, Any], where: str) -> None:
        """Reject resuming a run whose custom code has changed.

        Args:
            before: This section as stored in the checkpoint.

        Raises:
            ConfigError: The file has changed; on all ranks.
        """
        if self.has_other_code(before):
            code = self.found()
            imports = " or one of its imports" if code is not None and code.imports else ""
            raise ConfigError(
                f"{getattr(self, self.KEY)}{imports} has changed since this checkpoint was written",
                where=where,
                setting=f"{self.SECTION}.{self.KEY}",
                file=where,
                remedy="to resume with the new code, set checkpoint.accept_changes = true; or put "
                "back the file (the run has a copy in its folder 'code')",
                agreed=True,
            )

    @classmethod
    def read(cls, tree: Mapping[str, Any], place: Place) -> Self:
        """Parse the section. Custom code must exist and match its checksum, if one is given."""
        name, registry = tree.get(cls.KEY, ""), cls.REGISTRY
        if is_code(name) and isinstance(registry, OpenRegistry):
            tree = {**tree, "code": registry.find(name, str(tree.get("code", ""))).sha256}
        elif tree.get("code"):  # `__post_init__` would take it for a name, which may be code
            tree = {**tree, "code": ""}
        return super().read(tree, place)

    @classmethod
    def _unused(cls, key: str, value: Any, name: str, place: Place, known: set[str]) -> None:
        """Handle an unknown key; for custom code, report it as an unknown argument."""
        try:
            super()._unused(key, value, name, place, known)
        except ConfigError as error:
            if not is_code(name):
                raise
            what = f"{name!r} has no argument {key!r}"
            raise place.error(
                what, key, remedy=nearest(key, sorted(known), place.name(""))
            ) from error

    def found(self) -> Code | None:
        """Return the custom code, or None if a built-in name is selected."""
        name, registry = getattr(self, self.KEY), self.REGISTRY
        if not (self.code and is_code(name) and isinstance(registry, OpenRegistry)):
            return None
        return registry.version(name, self.code)

    def to_tree(self) -> dict[str, Any]:
        """Return the section as a dict, omitting an empty `code`."""
        tree = super().to_tree()
        if not self.code:
            del tree["code"]
        return tree
