"""TIFF files of any depth, band count or page count, compared with the arrays that were written."""

from __future__ import annotations

import struct
import sys
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from mpidl.data.schema.plan_options import read_words
from mpidl.errors import DataError, PlatformError
from mpidl.importers.formats import open_source
from tests.support.raising import raises

pytestmark = pytest.mark.ci

tifffile = pytest.importorskip("tifffile")
pillow = pytest.importorskip("PIL.Image")


def pixels(shape: tuple[int, ...], dtype: str, seed: int = 0) -> np.ndarray:
    rng = np.random.default_rng(seed)
    if np.dtype(dtype).kind == "f":
        return rng.normal(size=shape).astype(dtype)
    limits = np.iinfo(dtype)
    return rng.integers(limits.min, limits.max, shape, dtype)


def save(folder: Path, array: np.ndarray, name: str = "0.tif", **options: Any) -> Path:
    (folder / "a").mkdir(exist_ok=True)
    tifffile.imwrite(folder / "a" / name, array, **options)
    return folder / "a" / name


def first(folder: Path, **options: Any) -> tuple[np.ndarray, str]:
    source = open_source([folder], **options)
    return source.read(0, 1)["image"][0], " ".join(source.notes)


def nodata(value: str) -> dict[str, Any]:
    return {"extratags": [(42113, "s", 0, value, True)]}


@pytest.mark.parametrize("dtype", ["u1", "i1", "u2", "i2", "u4", "i4", "i8", "f2", "f4", "f8"])
def test_every_dtype_band_count_and_layout_keeps_its_values(tmp_path: Path, dtype: str) -> None:
    rng = np.random.default_rng(list(dtype.encode()))
    for bands in (1, 2, 3, 4, 13):
        for order in "<>":
            truth = pixels((3, 20, bands), dtype, bands)  # a shape that suggests channels first
            options = {
                "byteorder": order,
                "compression": rng.choice([None, "lzw", "zlib"]),
                "bigtiff": bool(rng.integers(2)),
                "photometric": "rgb" if bands in (3, 4) and rng.integers(2) else "minisblack",
            }
            if bands == 1:
                truth = truth[..., 0]
                save(tmp_path, truth, **options)
            elif rng.integers(2):
                save(tmp_path, truth, planarconfig="contig", **options)
            else:
                save(tmp_path, np.moveaxis(truth, -1, 0), planarconfig="separate", **options)
            image, _ = first(tmp_path)
            np.testing.assert_array_equal(image, truth, err_msg=str((bands, options)))
            assert image.dtype == dtype or (dtype, bands) == ("i2", 1)  # Pillow widens it


@pytest.mark.parametrize("options", [{}, {"imagej": True}, {"ome": True}, {"truncate": True}])
def test_pages_become_channels(tmp_path: Path, options: dict[str, Any]) -> None:
    truth = pixels((5, 2, 6, 7), "u2")
    save(tmp_path, truth, **options)
    image, notes = first(tmp_path)
    np.testing.assert_array_equal(image, np.moveaxis(truth.reshape(10, 6, 7), 0, -1))
    assert "channels" in notes


def test_appended_pages_are_stacked_and_a_thumbnail_is_named(tmp_path: Path) -> None:
    truth = pixels((3, 6, 7), "u1")
    for page in (np.zeros((2, 3), np.uint8), *truth):
        save(tmp_path, page, append=True)
    image, notes = first(tmp_path)
    np.testing.assert_array_equal(image, np.moveaxis(truth, 0, -1))
    assert "(2, 3)" in notes


@pytest.mark.parametrize("orientation", range(1, 9))
def test_orientation_is_applied_as_by_pillow(tmp_path: Path, orientation: int) -> None:
    truth, tags = pixels((4, 6), "u1"), [(274, "H", 1, orientation, True)]
    save(tmp_path, truth.astype("f8"), extratags=tags)
    exif = pillow.Exif()
    exif[274] = orientation
    (tmp_path / "png" / "a").mkdir(parents=True)
    image, _ = first(tmp_path)
    pillow.fromarray(truth).save(tmp_path / "png/a/0.png", exif=exif)
    np.testing.assert_array_equal(image, first(tmp_path / "png")[0])


@pytest.mark.parametrize("written", ["-3.4028234663852886e+38", "-3.40282e+38"])
def test_float_nodata_is_missing(tmp_path: Path, written: str) -> None:
    truth = pixels((4, 4), "f4")
    truth[1, 2] = np.finfo("f4").min
    save(tmp_path, truth, **nodata(written))
    image, notes = first(tmp_path)
    np.testing.assert_array_equal(image, np.where(truth < -1e38, np.nan, truth))
    assert "nodata" in notes


@pytest.mark.parametrize("dtype", ["u1", "u4"])
def test_integer_nodata_is_a_fill_value(tmp_path: Path, dtype: str) -> None:
    save(tmp_path, np.array([[0, 7]], dtype), **nodata("0"))
    assert open_source([tmp_path]).fields["image"].fill == 0
    image, _ = first(tmp_path, plan=read_words(missing=["7"]))
    np.testing.assert_array_equal(image, [[np.nan, np.nan]])


def test_bands_are_dropped_only_on_request(tmp_path: Path) -> None:
    truth = pixels((4, 4, 4), "u2")
    save(tmp_path, truth[..., :3], photometric="rgb")
    path = save(tmp_path, truth, "1.tif", photometric="rgb", extrasamples=["unspecified"])
    with raises(DataError, file=path) as caught:
        open_source([tmp_path]).read(0, 2)
    assert "--colors" in caught.value.remedy
    source = open_source([tmp_path], colors="rgb")
    np.testing.assert_array_equal(source.read(0, 2)["image"], [truth[..., :3]] * 2)
    known = {"image": source.fields["image"].reference}
    again = open_source([path], known=known)
    np.testing.assert_array_equal(again.read(0, 1)["image"][0], truth[..., :3])
    assert "4 bands" in again.notes[0]
    save(tmp_path, truth, photometric="minisblack", planarconfig="contig")
    with raises(DataError, option="--colors"):
        open_source([tmp_path], colors="gray")


@pytest.mark.parametrize("colors", ["rgb", "gray"])
def test_conversion_and_resizing_agree_with_pillow(tmp_path: Path, colors: str) -> None:
    truth = pixels((12, 16, 4), "u1")
    save(tmp_path, truth, photometric="rgb", extrasamples=["unassalpha"])
    image, notes = first(tmp_path, colors=colors, size="6")
    (tmp_path / "a/0.tif").unlink()
    pillow.fromarray(truth).save(tmp_path / "a/0.png")
    np.testing.assert_allclose(image, first(tmp_path, colors=colors, size="6")[0], atol=2)
    assert "alpha" in notes


def test_a_model_of_an_earlier_release_gets_the_pixels_that_it_knows(tmp_path: Path) -> None:
    truth = pixels((4, 4, 3), "u2")
    path = save(tmp_path, truth, photometric="rgb")
    source = open_source([path], known={"image": {"colors": "rgb", "dtype": "uint8"}})
    np.testing.assert_array_equal(source.read(0, 1)["image"][0], truth >> 8)
    assert "release" in source.notes[0] and "tiff" not in source.fields["image"].reference


def test_deep_color_png_is_named(tmp_path: Path) -> None:
    def chunk(body: bytes) -> bytes:
        return struct.pack(">I", len(body) - 4) + body + struct.pack(">I", zlib.crc32(body))

    header = b"IHDR" + struct.pack(">IIBBBBB", 1, 1, 16, 2, 0, 0, 0)
    chunks = map(chunk, [header, b"IDAT" + zlib.compress(bytes(7)), b"IEND"])
    (tmp_path / "a").mkdir()
    (tmp_path / "a/0.png").write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(chunks))
    with raises(DataError, match="16 bits", option="--colors"):
        first(tmp_path)
    assert "16 bits" in first(tmp_path, colors="rgb")[1]


def test_pages_of_a_stack_are_samples_with_masks(tmp_path: Path) -> None:
    truth, masks = pixels((5, 6, 7), "u2"), pixels((5, 6, 7), "u1") % 3
    stack, labels = save(tmp_path, truth), save(tmp_path, masks.astype("i8"), "masks.tif")
    source = open_source([stack], masks=str(labels))
    np.testing.assert_array_equal(source.read(1, 4)["image"], truth[1:4])
    np.testing.assert_array_equal(source.read(1, 4)["mask"], masks[1:4])
    again = open_source([stack], known={"image": source.fields["image"].reference})
    assert again.samples == 5 and again.keys[4].endswith("0.tif:4")
    with raises(DataError, option="--masks"):
        open_source([stack, stack], masks=str(labels))


def test_masks_of_images_with_many_bands(tmp_path: Path) -> None:
    (tmp_path / "masks").mkdir()
    (tmp_path / "images").mkdir()
    mask = pixels((6, 7), "u4") % 5
    save(tmp_path / "images", pixels((6, 7, 13), "f4"), planarconfig="contig")
    save(tmp_path / "masks", mask)
    source = open_source([tmp_path / "images"], masks=str(tmp_path / "masks"))
    np.testing.assert_array_equal(source.read(0, 1)["mask"][0], mask)


def test_unusable_files_are_errors(tmp_path: Path) -> None:
    path = save(tmp_path, np.ones((4, 4), np.complex64))
    with raises(DataError, match="complex", file=path):
        open_source([tmp_path])
    whole = save(tmp_path, pixels((5, 30, 30), "u2"), metadata=None, contiguous=False).read_bytes()
    for length in (6, 100, len(whole) // 2, len(whole) - 300):
        path.write_bytes(whole[:length])
        with raises(DataError, file=path):
            open_source([tmp_path])


def test_only_files_that_pillow_would_narrow_need_tifffile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(tmp_path, pixels((4, 4), "u2"))
    save(tmp_path, pixels((4, 4), "u4"), "1.tif")
    monkeypatch.setitem(sys.modules, "tifffile", None)
    source = open_source([tmp_path])
    with pytest.raises(PlatformError, match="tifffile"):
        source.read(0, 2)
