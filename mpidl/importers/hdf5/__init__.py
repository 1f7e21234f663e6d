"""Reads HDF5 files that other programs have written."""
