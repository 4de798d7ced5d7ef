"""Support for notebooks: `collect` and `sides_of`, short tracebacks, and JupyterLab's scrolling."""
