"""NumPy integers as the parameters of experiments."""

import numpy as np

from labkit.experiments.catalogue import EXPERIMENTS


def test_every_integer_parameter_accepts_a_numpy_integer():
    for experiment in EXPERIMENTS.values():
        plain = {row["name"]: row["default"] for row in experiment.parameters.table() if type(row["default"]) is int}
        built = experiment.parameters.build({name: np.int64(value) for name, value in plain.items()})
        assert built.model_dump_json() == experiment.parameters.build(plain).model_dump_json()
