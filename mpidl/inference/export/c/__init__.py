"""Exports a chain of dense layers as a C file, its header and a Fortran module."""
