"""Reads and writes the HDF5 files of datasets."""
