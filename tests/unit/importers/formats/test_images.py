"""Folders of images: what other programs leave in them, and those without classes."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from mpidl.errors import ConfigError, DataError, UnreadableError
from mpidl.importers.formats import open_source
from mpidl.importers.planning.split import read_classes
from tests.support.raising import raises

pytestmark = pytest.mark.ci


@pytest.mark.parametrize(
    "name",
    [
        ".ipynb_checkpoints/a-checkpoint.png",
        "cat/.ipynb_checkpoints/a-checkpoint.png",
        "cat/._a.png",
        "__MACOSX/cat/._a.png",
    ],
)
def test_hidden_files_are_no_images_and_hidden_folders_no_classes(
    tmp_path: Path, name: str
) -> None:
    image = pytest.importorskip("PIL.Image")
    for value, path in enumerate(["cat/a.png", "dog/b.png", name]):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        image.fromarray(np.full((2, 2), value, np.uint8)).save(tmp_path / path)
    source = open_source([tmp_path])
    assert source.class_names == ("cat", "dog") and source.samples == 2
    assert source.read(0, 2)["label"].tolist() == [0, 1]
    assert len(source.notes) == 1 and "hidden" in source.notes[0]


@pytest.mark.parametrize("link", [False, True])
def test_folders_within_a_class_belong_to_it_also_behind_links(tmp_path: Path, link: bool) -> None:
    folder = _save(tmp_path / "photos", cat=np.zeros((2, 2), np.uint8))
    more = _save(tmp_path / "elsewhere" if link else folder / "cat", more=np.ones((2, 2), np.uint8))
    if link:
        (folder / "cat" / "more").symlink_to(more / "more")
        (folder / "cat" / "again").symlink_to(folder)  # without end
    assert open_source([folder]).keys == ["cat/a.png", "cat/more/a.png"]


def test_files_that_are_left_out_are_noted(tmp_path: Path) -> None:
    folder = _save(tmp_path, cat=np.zeros((2, 2), np.uint8))
    (folder / "b.png").write_bytes((folder / "cat" / "a.png").read_bytes())
    (folder / "cat" / "IMG_1.HEIC").write_bytes(b"photo")
    source = open_source([folder])
    assert source.samples == 1
    assert "1 file(s)" in source.notes[0] and ".HEIC" in source.notes[0]
    assert "1 image(s)" in source.notes[1] and "b.png" in source.notes[1]


@pytest.mark.parametrize("name", [".", "cat"])
def test_folders_that_cannot_be_read_are_named(
    tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root may read all of them: the operating system is played."""
    folder = _save(tmp_path, cat=np.zeros((2, 2), np.uint8), dog=np.zeros((2, 2), np.uint8))

    def refuse(function: Any) -> Any:
        def listed(path: Any) -> Any:
            if Path(path) == folder / name:
                raise PermissionError(errno.EACCES, "Permission denied", str(path))
            return function(path)

        return listed

    for function in ("listdir", "scandir"):
        monkeypatch.setattr(os, function, refuse(getattr(os, function)))
    with pytest.raises(UnreadableError) as caught:
        open_source([folder])
    assert caught.value.file == str(folder / name)


def test_class_folders_of_one_name_in_two_encodings_are_one_class(tmp_path: Path) -> None:
    names = ("ch\u00eane", "che\u0302ne")
    source = open_source([_save(tmp_path, **dict.fromkeys(names, np.zeros((2, 2), np.uint8)))])
    assert source.class_names == ("ch\u00eane",) and source.samples == 2


@pytest.mark.parametrize(
    ("names", "remedy"), [(("train", "test"), "shard"), (("images", "masks"), "--masks")]
)
def test_parts_and_masks_are_no_classes(
    tmp_path: Path, names: tuple[str, ...], remedy: str
) -> None:
    folder = _save(tmp_path, **dict.fromkeys(names, np.zeros((2, 2), np.uint8)))
    with pytest.raises(DataError, match="not classes") as caught:
        open_source([folder])
    assert remedy in caught.value.remedy


def test_a_trained_model_takes_all_images_of_a_folder(tmp_path: Path) -> None:
    folder = _save(tmp_path, old=np.zeros((2, 2), np.uint8))
    (folder / "new.png").write_bytes((folder / "old" / "a.png").read_bytes())
    source = open_source([folder], known={"image": {}})
    assert source.keys == ["new.png", "old/a.png"] and source.notes == ()


def test_images_need_no_class_folders(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    image.fromarray(np.full((2, 2), 7, np.uint8)).save(tmp_path / "new.png")
    source = open_source([tmp_path], known={"image": {}})
    assert list(source.read(0, 1)) == ["image"] and source.keys == ["new.png"]
    source = open_source([tmp_path])
    assert list(source.fields) == ["image"] and "folder/class/image.png" in source.notes[-1]
    (tmp_path / "tables").mkdir()
    (tmp_path / "tables" / "a.npy").touch()
    with pytest.raises(DataError) as caught:
        open_source([tmp_path / "tables"])
    assert f"{tmp_path}/tables/*.npy" in caught.value.remedy


def _save(folder: Path, **images: NDArray[Any]) -> Path:
    """Images of a class each."""
    pillow = pytest.importorskip("PIL.Image")
    for name, image in images.items():
        (folder / name).mkdir(parents=True)
        pillow.fromarray(image).save(folder / name / "a.png")
    return folder


def test_photos_of_any_size_are_scaled_and_cut(tmp_path: Path) -> None:
    wide = np.zeros((20, 60), np.uint8)
    wide[:, 20:40] = 200  # what remains of its middle
    folder = _save(tmp_path, a=wide, b=np.full((50, 40, 3), (10, 20, 30), np.uint8))
    with pytest.raises(DataError, match="--size 20"):
        open_source([folder]).read(0, 2)
    with pytest.raises(DataError, match="--colors"):
        open_source([folder], size="10").read(0, 2)
    source = open_source([folder], size="10", colors="rgb")
    images = source.read(0, 2)["image"]
    assert images.shape == (2, 10, 10, 3)
    assert (images[0, :, 1:-1] == 200).all() and (images[1] == (10, 20, 30)).all()
    assert open_source([folder], size="8x12", colors="gray").read(0, 2)["image"].shape == (2, 8, 12)
    for size in ("0", "10x", "ten", "10x20x3", "99999"):
        with raises(ConfigError, option="--size"):
            open_source([folder], size=size)


def test_classes_are_read_without_the_images(tmp_path: Path) -> None:
    image = np.zeros((2, 2), np.uint8)
    source = open_source([_save(tmp_path, a=image, b=image)])
    (tmp_path / "b" / "a.png").write_bytes(b"damaged")
    assert read_classes(source, 0, 2).tolist() == [0, 1]


def test_gray_images_join_colored_ones(tmp_path: Path) -> None:
    colored, gray = np.full((4, 4, 3), 9, np.uint8), np.full((4, 4), 7, np.uint8)
    images = open_source([_save(tmp_path, a=colored, b=gray)]).read(0, 2)["image"]
    assert (images[1] == 7).all() and images.shape == (2, 4, 4, 3)


def test_deep_images_keep_their_values_when_they_are_scaled(tmp_path: Path) -> None:
    folder = _save(tmp_path, a=np.full((8, 8), 40_000, np.uint16))
    image = open_source([folder], size="4").read(0, 1)["image"]
    assert image.dtype == np.uint16 and (image == 40_000).all()


def test_deep_images_beside_others_are_named(tmp_path: Path) -> None:
    deep, usual = np.full((4, 4), 40_000, np.uint16), np.full((4, 4, 3), 9, np.uint8)
    folder = _save(tmp_path, a=deep, b=usual)
    image = open_source([folder / "a" / "a.png"], known={"image": {}}, colors="rgb").read(0, 1)
    assert (image["image"] == 40_000).all() and image["image"].shape == (1, 4, 4, 3)
    with pytest.raises(DataError, match="uint16") as caught:
        open_source([folder], colors="rgb").read(0, 2)
    assert "bits" in caught.value.remedy


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
def test_transparent_places_are_white(tmp_path: Path, mode: str) -> None:
    pillow = pytest.importorskip("PIL.Image")
    drawn = np.zeros((2, 2, 4), np.uint8)  # a black line, beside it nothing
    drawn[0, :, 3] = 255
    (tmp_path / "a").mkdir()
    pillow.fromarray(drawn).convert(mode).save(tmp_path / "a" / "a.png")
    image = open_source([tmp_path]).read(0, 1)["image"][0]
    assert image.shape == ((2, 2) if mode == "LA" else (2, 2, 3))
    assert (image[0] == 0).all() and (image[1] == 255).all()


def test_the_alpha_values_of_a_palette_count_as_transparency(tmp_path, monkeypatch):
    pillow = pytest.importorskip("PIL.Image")
    drawn = np.zeros((2, 2, 4), np.uint8)
    drawn[0, :, 3] = 255
    (tmp_path / "a").mkdir()
    pillow.fromarray(drawn).convert("P").save(tmp_path / "a" / "a.png")
    open_image = pillow.open

    def open_like_pillow_13_1(*arguments, **options):
        image = open_image(*arguments, **options)
        image.apply_transparency()
        return image

    monkeypatch.setattr(pillow, "open", open_like_pillow_13_1)
    source = open_source([tmp_path])
    assert source.read(0, 1)["image"][0, :, 0, 0].tolist() == [0, 255]
    assert any("become white" in note for note in source.notes)


def test_images_beyond_what_pillow_reads_are_to_be_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = _save(tmp_path, a=np.zeros((8, 8), np.uint8))
    monkeypatch.setattr("PIL.Image.MAX_IMAGE_PIXELS", 8)
    with pytest.raises(DataError, match="too large") as caught:
        open_source([folder])
    assert "cut" in caught.value.remedy


def test_a_file_whose_second_page_is_damaged_is_named(tmp_path: Path) -> None:
    pillow = pytest.importorskip("PIL.Image")
    (tmp_path / "a").mkdir()
    path = tmp_path / "a" / "a.tif"
    pillow.new("L", (4, 4)).save(path)
    raw = path.read_bytes()
    start = int.from_bytes(raw[4:8], "little")
    end = start + 2 + 12 * int.from_bytes(raw[start : start + 2], "little")  # of its tags
    path.write_bytes(raw[:end] + len(raw).to_bytes(4, "little") + raw[end + 4 :] + bytes(6))
    with raises(DataError, match="image", file=path):
        open_source([tmp_path])


def test_photos_are_turned_upright(tmp_path: Path) -> None:
    pillow = pytest.importorskip("PIL.Image")
    stored = np.zeros((8, 16), np.uint8)
    stored[:, :8] = 255  # the left half, which is above once the photo is turned to the right
    exif = pillow.Exif()
    exif[0x0112] = 6
    (tmp_path / "a").mkdir()
    pillow.fromarray(stored).save(tmp_path / "a" / "a.png", exif=exif)
    image = open_source([tmp_path]).read(0, 1)["image"][0]
    assert image.shape == (16, 8) and (image[:8] == 255).all() and (image[8:] == 0).all()


def test_images_to_predict_are_made_as_those_of_the_training(tmp_path: Path) -> None:
    folder = _save(tmp_path, a=np.full((20, 60), 5, np.uint8))
    trained = open_source([folder], size="10", colors="rgb").fields["image"].reference
    file = folder / "a" / "a.png"
    source = open_source([file, file], known={"image": trained})
    assert source.read(0, 2)["image"].shape == (2, 10, 10, 3)
    assert source.keys == [str(file)] * 2
    with pytest.raises(DataError, match="folder/class"):
        open_source([file])


def test_gray_images_of_the_training_make_colored_ones_gray(tmp_path: Path) -> None:
    folder = _save(tmp_path, a=np.zeros((4, 4), np.uint8), b=np.full((4, 4, 3), 7, np.uint8))
    trained = open_source([folder / "a" / "a.png"], known={"image": {}}).fields["image"].reference
    assert trained == {"colors": "gray", "dtype": "uint8", "tiff": "exact"}
    source = open_source([folder / "b" / "a.png"], known={"image": trained})
    assert (source.read(0, 1)["image"] == 7).all() and source.read(0, 1)["image"].shape == (1, 4, 4)
