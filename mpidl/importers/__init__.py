"""Opens foreign files, such as tables, NetCDF, HDF5 and images, as a `Source` of samples."""
