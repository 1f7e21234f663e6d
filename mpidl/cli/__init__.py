"""The `mpidl` command line, with one module per command."""
