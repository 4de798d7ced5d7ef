"""The roles of all options, which `labkit/results/recorded_options.py` reads in place of their declarations."""

import json

from generate.declarations import load_experiments
from labkit.kit.load_options import HttpLoadTestOptions, LoadTestOptions
from labkit.kit.parameters.base import Parameters, get_option_role
from labkit.results.recorded_options import OptionRole


def collect_roles(*classes: type[Parameters]) -> dict[str, OptionRole]:
    """Return the role of each option that a run can record. The last class that declares an option decides."""
    return {
        name: OptionRole(unrecorded=field.default) | get_option_role(field)
        for parameter_class in classes
        for name, field in parameter_class.model_fields.items()
        if not field.exclude
    }


def render_option_roles() -> str:
    """Return a JSON object with the roles by experiment and option, with a line for each option."""
    roles = {LoadTestOptions.experiment: collect_roles(HttpLoadTestOptions, LoadTestOptions)}
    roles |= {experiment.name: collect_roles(experiment.parameters) for experiment in load_experiments()}
    sections = []
    for experiment, by_option in roles.items():
        lines = ",\n".join(f'  "{name}": {json.dumps(role)}' for name, role in by_option.items())
        sections.append(f'"{experiment}": {{\n{lines}\n}}')
    return "{\n" + ",\n".join(sections) + "\n}\n"
