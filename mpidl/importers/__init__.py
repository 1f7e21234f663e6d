"""Foreign files for `shard`, `index` and `look`: tables, NetCDF, HDF5, images, text, series.

An importer opens files as a `Source` of `mpidl.data`, which never imports this package.

Concepts and the modules that own them:

* The subpackages, in the order of use. `planning` turns a command's options into samples and
  splits. It lets `formats` choose an importer, which may rely on `hdf5`, `tables`, `records` or a
  user's function (`opener`). `common` has what several of them need.
* Streaming records from files; templates: `records/files.py`; `records/template.py`.
* Ordering time series, and cutting them into windows: `common/series`.
"""
