"""Implements `--open`: passes files through a user's function, and spools its results.

`function` loads the function and checks consent. `calling` runs it on the ranks, and returns an
`OpenedFile` for each path. `mpidl.importers.formats.opened` hands these to the ordinary importers.
"""
