"""Suggests patches and tiles for images or volumes that differ in size."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from msgspec import structs

from mpidl.comm.context import Context
from mpidl.config.suggest.facts import Block, Facts, Setting, power_below
from mpidl.data.schema.manifest import Manifest
from mpidl.data.storage.reader import Reader
from mpidl.data.volumes import VolumeReader, list_varying

LONGEST_SIDE = 128  # of a patch of an image; a patch of a volume has half of it


def has_ragged_maps(manifest: Manifest) -> bool:
    """Return whether a label has several axes, and differs in size between the samples."""
    varying = [manifest.fields[name] for name in list_varying(manifest.fields)]
    return any(field.role == "label" and len(field.shape) > 1 for field in varying)


def describe_patches(reader: Reader, context: Context) -> Manifest:
    """Read all samples, and return a manifest of patches that fit the smallest one."""
    varying = {name: reader.fields[name] for name in list_varying(reader.fields)}
    volumes = VolumeReader(reader)
    volumes.describe_training(context)
    fields = dict(volumes.manifest.fields)
    for name, stored in varying.items():
        shape = list(fields[name].shape)
        longest = LONGEST_SIDE if len(stored.axes) < 3 else LONGEST_SIDE // 2
        for axis in stored.axes:
            shape[axis] = min(longest, power_below(shape[axis]))
        fields[name] = structs.replace(fields[name], shape=tuple(shape))
    return structs.replace(volumes.manifest, fields=fields)


def add_patches(blocks: Sequence[Block], facts: Facts) -> tuple[Block, ...]:
    """Return the sections with patches and tiles of the shape of `facts`."""
    size = list(facts.shape[:-1])
    sections = {block.name: block for block in blocks}
    tile = Setting("tile", size, "validation and prediction cover each sample with such tiles")
    model = sections["model"]
    tiling = [tile]
    if model.value("name") in ("fno", "unet"):
        tiling.append(Setting("tile_margin", min(size) // 8, "no margin covers this model's reach"))
    sections["data"] = Block("data", (*sections["data"].settings, *tiling))
    if model.value("name") == "fno":
        others = [setting for setting in model.settings if setting.key != "coordinates"]
        relative = Setting("coordinates", False, "a patch has no absolute position")
        sections["model"] = replace(model, settings=(*others, relative))
    why = "the samples differ in size: train on random patches that fit the smallest"
    sections["augment"] = Block("augment", (Setting("patch", {"size": size}, why),))
    return tuple(sections.values())
