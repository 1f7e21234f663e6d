"""The random resized crop equals Pillow's resizing of the box that its mask shows."""

import numpy as np
import pytest

from mpidl.backend.contract.augment import Drawn
from mpidl.data.augment import Samples
from mpidl.data.augment.resized_crop import ResizedCrop
from mpidl.errors import ConfigError
from tests.support.data.augmentation import IMAGES, pipeline


@pytest.mark.ci("c-*", "numpy-*")
@pytest.mark.slow
@pytest.mark.parametrize("size", [(5, 4), (20, 24), (31, 9)])
def test_images_match_pillow(ops, rng, size):
    pillow = pytest.importorskip("PIL.Image")
    samples = Samples((20, 24, 3), "image", "classes", (20, 24), 0.5, -3.0)
    raw = rng.integers(0, 256, (12, 20, 24, 3), np.uint8)
    drawn = Drawn(ops.to_device(np.arange(12)), 5, 1)
    out = ops.to_device(np.empty((12, *size, 3), np.float32))
    made = pipeline(ops, samples, resized_crop={"size": size}, flip={})
    made.inputs(ops.to_device(raw), out, drawn)
    positions = ops.to_device(np.tile(np.arange(480.0).reshape(20, 24), (12, 1, 1)))
    masks = ops.to_device(np.empty((12, 20, 24)))
    pipeline(ops, samples, resized_crop={}, flip={}).targets(positions, masks, drawn)
    assert len(np.unique(ops.to_host(masks), axis=0)) == 12
    for image, mask, result in zip(raw, ops.to_host(masks), ops.to_host(out), strict=True):
        assert (mask % 1 == 0).all()
        rows, columns = np.divmod(mask.astype(int), 24)
        box = image[rows.min() : rows.max() + 1, columns.min() : columns.max() + 1, 1]
        box = box[:, :: np.sign(columns[0, -1] - columns[0, 0])].astype(np.float32)
        expected = pillow.fromarray(box).resize(size[::-1], pillow.Resampling.BILINEAR)
        np.testing.assert_allclose(result[..., 1], np.asarray(expected) / 2 - 3, atol=1e-3)


@pytest.mark.ci
def test_box_sizes_follow_rejection_sampling(rng):
    samples = Samples((200, 300, 3), "image", "classes", ())
    boxes = ResizedCrop(ResizedCrop.Options(), samples).tabulate_boxes()
    areas = rng.uniform(0.08, 1, 100_000) * 200 * 300
    ratios = (4 / 3) ** rng.uniform(-1, 1, 100_000)
    sides = np.sqrt([areas / ratios, areas * ratios]).T.round()
    sides = sides[(sides <= (200, 300)).all(axis=1)]
    levels = np.linspace(0.05, 0.95, 10)
    np.testing.assert_allclose(np.quantile(boxes, levels, 0), np.quantile(sides, levels, 0), atol=2)


@pytest.mark.parametrize("options", [{"size": [4]}, {"scale": [1, 0.5]}, {"ratio": [90, 99]}])
def test_impossible_options(ops, options):
    with pytest.raises(ConfigError):
        pipeline(ops, IMAGES, resized_crop=options)
