"""Reads HDF5 files that other programs have written.

Every import takes the same three steps:

1. `importer.py` resolves the options to a layout (`layout.py`): the full paths of each field's
   arrays, and their sample axis. The fields are named by patterns or tables (`by_name.py`), are
   arrays with rows (`by_rows.py`), or are the arrays of a file or group (`by_sample.py`).
2. `survey.py` reads the shapes and attributes of all these arrays.
3. `source.py` builds the `Source`. It pairs the fields (`pairing.py`), decides how to unpack them
   (`unpacking.py`), and gives each a reader (`fields.py`, `reading.py`). Only strings and lists of
   variable length have another reader (`lists.py`).
"""
