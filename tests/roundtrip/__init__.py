"""The round-trip test of tables: write known values in a random dialect, and read them back."""
