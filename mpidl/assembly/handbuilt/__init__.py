"""Describes and rebuilds the models that a program builds from layers itself."""
