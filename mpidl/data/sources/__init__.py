"""Defines `Source`, the format-independent view of raw data, and the code that importers share."""
