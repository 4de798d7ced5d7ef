"""Code generation for `make generated`: updates code, notebooks and docs from labkit's declarations."""
