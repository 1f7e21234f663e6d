"""Sample images and augmentation pipelines."""

from __future__ import annotations

from typing import Any

from mpidl.data.augment import AugmentConfig, Pipeline, Samples
from mpidl.options import Place

IMAGES = Samples((9, 7, 3), "image", "classes", (), 0.5, -0.25)


def pipeline(ops: Any, samples: Samples, **options: Any) -> Pipeline:
    return Pipeline(AugmentConfig.read(options, Place()).entries, samples, ops)
