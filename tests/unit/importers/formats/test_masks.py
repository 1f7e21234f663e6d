"""Folders of images with a class for each pixel."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from numpy.typing import NDArray

from mpidl.errors import DataError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

pillow = pytest.importorskip("PIL.Image")
IMAGE = np.arange(60, dtype=np.uint8).reshape(6, 10)


def _save(path: Path, array: NDArray[np.uint8 | np.uint16], mode: str | None = None) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    image = pillow.fromarray(array)
    if mode == "P":
        image.putpalette([255, 0, 0, 0, 255, 0, 0, 0, 255])
    image.save(path)


def _folder(folder: Path, mask: NDArray[np.uint8 | np.uint16], mode: str | None = None) -> Path:
    for name in ("a", "b"):
        _save(folder / "images" / f"{name}.png", IMAGE)
        _save(folder / "masks" / f"{name}_mask.png", mask, mode)
    return folder


@pytest.mark.parametrize("mode", [None, "P"])
def test_values_and_places_in_palettes_are_classes(tmp_path: Path, mode: str | None) -> None:
    mask = (IMAGE % 3).astype(np.uint8)
    folder = _folder(tmp_path, mask, mode)
    source = open_source([folder], masks=str(folder / "masks"))  # they lie in the same folder
    found = source.read(0, 2)
    assert source.label == "mask" and source.keys == ["images/a.png", "images/b.png"]
    assert (found["mask"] == mask).all() and (found["image"] == IMAGE).all()


def test_masks_in_black_and_white_have_two_classes(tmp_path: Path) -> None:
    mask = np.where(IMAGE > 20, 255, 0).astype(np.uint8)
    folder = _folder(tmp_path, np.stack([mask] * 3, axis=-1))
    source = open_source([folder / "images"], masks=str(folder / "masks"))
    assert (source.read(0, 2)["mask"] == (IMAGE > 20)).all()
    _save(folder / "masks" / "b_mask.png", np.full_like(mask, 9))
    with pytest.raises(DataError, match="the value 9"):
        source.read(0, 2)


@pytest.mark.parametrize("white", [255, 65535])
def test_one_white_mask_among_many_black_ones_is_found(tmp_path: Path, white: int) -> None:
    dtype = np.uint8 if white == 255 else np.uint16
    for number in range(70):
        _save(tmp_path / "images" / f"{number:02}.png", IMAGE)
        mask = np.full_like(IMAGE, white * (number == 50), dtype)
        _save(tmp_path / "masks" / f"{number:02}.png", mask)
    found = open_source([tmp_path / "images"], masks=str(tmp_path / "masks")).read(0, 70)["mask"]
    assert found.max() == 1 and found.sum() == IMAGE.size and found.dtype == np.uint8


def test_masks_may_have_a_channel_of_transparency(tmp_path: Path) -> None:
    mask = (IMAGE % 3).astype(np.uint8)
    folder = _folder(tmp_path, np.stack([mask, np.full_like(mask, 255)], axis=-1))
    found = open_source([folder / "images"], masks=str(folder / "masks")).read(0, 2)["mask"]
    assert (found == mask).all()


def test_masks_that_are_links_are_no_images(tmp_path: Path) -> None:
    folder = _folder(tmp_path / "data", np.zeros_like(IMAGE))
    for name in ("a", "b"):
        mask = folder / "masks" / f"{name}_mask.png"
        mask.rename(tmp_path / f"{name}.png")
        mask.symlink_to(tmp_path / f"{name}.png")
    assert open_source([folder], masks=str(folder / "masks")).samples == 2


def test_masks_are_cut_as_their_images_are(tmp_path: Path) -> None:
    wide = np.zeros((20, 60), np.uint8)
    wide[:10, 20:40] = 200
    _save(tmp_path / "images" / "a.png", wide)
    _save(tmp_path / "masks" / "a.png", wide // 100)
    found = open_source([tmp_path / "images"], masks=str(tmp_path / "masks"), size="10").read(0, 1)
    assert set(np.unique(found["mask"])) == {0, 2}  # nothing between
    assert ((found["image"] > 100) == (found["mask"] == 2)).all()


def test_masks_of_photos_that_are_turned_need_to_be_turned(tmp_path: Path) -> None:
    exif = pillow.Exif()
    exif[0x0112] = 6
    _save(tmp_path / "masks" / "a.png", IMAGE % 3)
    (tmp_path / "images").mkdir()
    pillow.fromarray(IMAGE).save(tmp_path / "images" / "a.png", exif=exif)
    with raises(DataError, match="pixels", file=tmp_path / "masks" / "a.png") as caught:
        open_source([tmp_path / "images"], masks=str(tmp_path / "masks"))
    assert "rotate" in caught.value.remedy
    _save(tmp_path / "masks" / "a.png", np.rot90(IMAGE % 3, -1))
    found = open_source([tmp_path / "images"], masks=str(tmp_path / "masks")).read(0, 1)
    assert (found["image"] % 3 == found["mask"]).all()


def test_what_is_no_mask_is_named(tmp_path: Path) -> None:
    folder = _folder(tmp_path, IMAGE[:, :5])
    images, masks = [folder / "images"], str(folder / "masks")
    with raises(DataError, match="pixels", file=folder / "masks" / "a_mask.png"):
        open_source(images, masks=masks)
    _save(folder / "masks" / "a_mask.png", np.stack([IMAGE, IMAGE, IMAGE + 1], axis=-1))
    with pytest.raises(DataError, match="colors"):
        open_source(images, masks=masks)
    (folder / "masks" / "a_mask.png").unlink()
    with raises(DataError, match=r"no mask.*a\.png", file=masks):
        open_source(images, masks=masks)
    (folder / "masks" / "b_mask.png").unlink()
    for name in ("a", "b"):
        _save(folder / "masks" / f"{name}.jpg", IMAGE)
    with pytest.raises(DataError, match="JPEG"):
        open_source(images, masks=masks)
    with raises(DataError, file=images[0], option="--masks"):
        open_source(images, masks=str(images[0]))
    with raises(DataError, file="nowhere", option="--masks"):
        open_source(images, masks="nowhere")
