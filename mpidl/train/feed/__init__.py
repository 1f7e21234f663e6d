"""Turns the batches of a loader into micro-batches of model inputs on the device."""
