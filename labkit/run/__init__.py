"""A run directory: the one place where those who drive servers and those who read runs meet."""

from labkit import renamed

renamed.also_a_function(__name__, "labkit.experiments.by_name")
