"""Trains LightningModules as custom steps. Imports Lightning only if the user's code has."""
