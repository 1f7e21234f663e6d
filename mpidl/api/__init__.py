"""`mpidl.fit`, `mpidl.load` and `Run`: their arguments, and data in memory such as xarray's."""
