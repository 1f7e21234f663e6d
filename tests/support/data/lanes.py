"""The samples of one position in the global batch, for references that train without a loader."""

import numpy as np


def lane_order(sampler, epoch, lane):
    """Return the samples that a lane of a `LaneSampler` draws in an epoch, in step order."""
    drawn = sampler.draw_lanes(epoch, np.array([lane]))
    parts = []
    for low in range(0, sampler.steps, sampler.depth):
        samples, _, order = drawn.window(low, sampler._window_end(low))
        parts.append(samples[order])
    return np.concatenate(parts)[: sampler.steps]
