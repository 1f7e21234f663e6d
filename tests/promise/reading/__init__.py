"""A corpus of small tables, with what each release has read from them."""
