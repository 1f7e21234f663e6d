"""Exports a dense network as a C file, its header and a Fortran module."""
