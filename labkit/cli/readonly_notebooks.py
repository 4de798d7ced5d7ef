"""A JupyterLab contents manager that protects the original notebooks, and serves the manual with section anchors."""

from pathlib import Path
from typing import Any

from jupyter_server.services.contents.largefilemanager import AsyncLargeFileManager
from tornado.web import HTTPError

from labkit._internal import paths
from labkit.cli import section_anchors


class ReadOnlyNotebookContentsManager(AsyncLargeFileManager):  # type: ignore[misc]
    """Makes the original notebooks read-only, regardless of file permissions (which do not restrict root)."""

    def is_writable(self, path: str) -> bool:
        """Return False for an original notebook, so that JupyterLab disables saving and autosave."""
        return not self._is_original_notebook(path) and bool(super().is_writable(path))

    async def save(self, model: dict[str, Any], path: str = "") -> dict[str, Any]:
        """Save a file. Raises HTTPError 403 for an original notebook."""
        if self._is_original_notebook(path):
            raise HTTPError(
                403,
                f"{path} is an original that batch runs and reports use. Work in {paths.USER_NOTEBOOKS}/ instead.",
            )
        if self._is_manual_text(model, path):
            model = model | {"content": section_anchors.remove_anchors(model["content"])}
        saved: dict[str, Any] = await super().save(model, path)
        return saved

    async def get(self, path: str, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Return a file or a folder listing.

        The manual gets its section anchors here, because in a checkout its pages are the originals; `save` removes them
        again.
        """
        model: dict[str, Any] = await super().get(path, *args, **kwargs)
        if self._is_manual_text(model, path):
            model["content"] = section_anchors.add_anchors(model["content"])
        return model

    def _is_manual_text(self, model: dict[str, Any], path: str) -> bool:
        file = self._resolve_path(path)
        folders = (self._resolve_path("docs"), self._resolve_path("data"), paths.project_folder().resolve())
        has_text = model.get("format") == "text" and bool(model.get("content"))
        return has_text and file.suffix == ".md" and file.parent in folders

    def _is_original_notebook(self, path: str) -> bool:
        return paths.notebooks_folder().resolve() in self._resolve_path(path).parents

    def _resolve_path(self, path: str) -> Path:
        return Path(self.root_dir, path.strip("/")).resolve()
