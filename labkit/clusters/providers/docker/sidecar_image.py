"""The image for a container's sidecars. With the containerd image store, a rebuild drops an image that is in use."""

import contextlib

from labkit.clusters.providers.docker.engine import Container, translate_errors
from labkit.errors import ClusterError


def find_sidecar_image(container: Container) -> str:
    """Return the ID of the container's image, or else of the image that now has its tag; empty if both are gone."""
    assert container.client is not None
    for reference in (container.attrs["Image"], container.attrs["Config"]["Image"]):
        with contextlib.suppress(ClusterError), translate_errors():
            return str(container.client.images.get(reference).id)
    return ""
