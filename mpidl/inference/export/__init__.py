"""Exports trained models for other programs. The file suffix selects the format."""

from pathlib import Path

from mpidl.errors import ConfigError
from mpidl.inference.export.formats import AUTO, EXPORTERS, Exporter

__all__ = ["EXPORTERS", "Exporter", "choose_exporter"]


def choose_exporter(path: Path, input_dtype: str = AUTO) -> Exporter:
    """Return the exporter for a file, or for a folder if the name has no suffix.

    Args:
        path: The file to write.
        input_dtype: Input dtype of the exported model, or "auto".

    Raises:
        ConfigError: The suffix is unknown.
    """
    if not path.suffix:
        from mpidl.inference.export.adapter import PeftAdapter

        return PeftAdapter(path, input_dtype)
    if path.suffix not in EXPORTERS:
        raise ConfigError(
            f"unknown kind of file {path.suffix!r}",
            file=path,
            remedy=f"choose a name that ends in {' or '.join(EXPORTERS)}, or a folder name "
            "without a suffix for a PEFT adapter",
        )
    return EXPORTERS[path.suffix](path, input_dtype)
