"""The code cells of the last release's labs, by which `labs/provenance/` recognises a saved copy."""

import json

from generate.saved_labs import find_saved_labs


def render_released_cells() -> str:
    """Return a JSON list with a line for each code cell of the labs in tests/releases.

    A lab that no longer runs is included too, because `labkit hand-in` still reads its saved outputs.
    """
    lines = []
    for lab, file in find_saved_labs().items():
        for cell in json.loads(file.read_text(encoding="utf-8"))["cells"]:
            if cell["cell_type"] == "code":
                lines.append(json.dumps({"lab": lab, "id": cell["id"], "code": "".join(cell["source"]).strip()}))
    return "[\n" + ",\n".join(lines) + "\n]\n"
