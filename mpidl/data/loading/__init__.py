"""The order in which samples are drawn, and the loader that reads ahead in it."""
