"""Recover the diffusivity of a rod from its temperature, with the surrogate of train.py.

    python invert.py

The heating is known. Gradient descent changes the surrogate's input until its output matches.
"""

import numpy as np
from simulate import solve

import mpidl

DIFFUSIVITY = 0.37
HEATING = 0.8

surrogate = mpidl.load_model("runs/heat")
measured = solve(np.array([[DIFFUSIVITY, HEATING]]))
guess = np.array([[0.9, HEATING]])
for _ in range(100):
    misfit = surrogate(guess) - measured
    gradient = surrogate.gradient(guess, 2 * misfit)  # of the sum of squares
    guess[0, 0] -= 0.5 * gradient[0, 0]
print(f"recovered diffusivity {guess[0, 0]:.3f}, true value {DIFFUSIVITY}")
