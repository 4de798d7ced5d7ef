"""What JupyterLab does with the folder of the original notebooks: it opens and runs them, and saves nothing there."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from jupyter_server.services.contents.largefilemanager import AsyncLargeFileManager
from tornado.web import HTTPError

from labkit._internal import paths
from labkit.course import outline


class Originals(AsyncLargeFileManager):  # type: ignore[misc]
    """Jupyter's files, with the originals read-only, whatever the file system allows (as root it allows all)."""

    def is_writable(self, path: str) -> bool:
        """Whether JupyterLab may save there; where not, it neither tries nor saves by itself."""
        return not self._is_original(path) and bool(super().is_writable(path))

    async def save(self, model: dict[str, Any], path: str = "") -> dict[str, Any]:
        """Raises HTTPError 403 for an original."""
        if self._is_original(path):
            raise HTTPError(
                403, f"{path} is an original: batch runs and reports use it. Work in {paths.OWN_NOTEBOOKS}/ instead."
            )
        saved: dict[str, Any] = await super().save(model, path)
        return saved

    async def get(self, path: str, *how: Any, **more: Any) -> dict[str, Any]:
        """A file or folder. Among the originals, earlier releases' names of the lessons are for those who type them."""
        model: dict[str, Any] = await super().get(path, *how, **more)
        if model["type"] == "directory" and model["content"] and self._place(path) == paths.notebooks().resolve():
            model["content"] = [each for each in model["content"] if each["name"] in (*outline.LESSONS, paths.LABS)]
        return model

    def _is_original(self, path: str) -> bool:
        return paths.notebooks().resolve() in self._place(path).parents

    def _place(self, path: str) -> Path:
        return Path(self.root_dir, path.strip("/")).resolve()
