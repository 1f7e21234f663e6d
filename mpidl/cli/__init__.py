"""The `mpidl` command line: arguments and printed output, with one module per command."""
