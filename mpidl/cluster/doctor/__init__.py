"""The checks of `mpidl doctor`, which find problems that would keep jobs from running."""
