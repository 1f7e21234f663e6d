"""Fit t.npz, and save the predictions."""

import numpy as np

import mpidl

table = np.load("t.npz")
run = mpidl.fit(table["x"], table["y"], model="mlp", epochs=1)
np.savez("fit.result.npz", predictions=run.predict(table["x"]))
