"""Locates, verifies and decodes the arrays of HDF5 files without the HDF5 library."""
