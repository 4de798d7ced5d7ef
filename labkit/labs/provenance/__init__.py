"""The runs and parameters that each cell of a lab used, and the check that all cells of a page agree."""
