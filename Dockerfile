# The image of `docker compose up lab`: labkit's dependencies, and Docker's client with Compose.
# labkit itself is not copied. It runs from the clone, which docker-compose.yaml mounts at /lab.
#
# BASE is an image of Debian 13 or later with Python 3.15 or later and pip. Packages that it already has are not reinstalled.
ARG BASE=python:3.15-slim
FROM ${BASE}
RUN docker compose version >/dev/null 2>&1 || { \
      apt-get update && \
      apt-get install -y --no-install-recommends docker-cli docker-compose procps && \
      rm -rf /var/lib/apt/lists/*; }
COPY pyproject.toml constraints.txt /opt/lab/
# jsonschema works without rfc3987-syntax, whose import would add seconds to each start of JupyterLab or papermill.
# COPY keeps the modes of a clone made with umask 077, and the entrypoint reads constraints.txt as the clone's owner.
RUN cd /opt/lab && \
    chmod a+r constraints.txt && \
    python -c 'import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' \
      >requirements.txt && \
    python -m pip install --no-cache-dir --disable-pip-version-check --root-user-action=ignore --only-binary :all: \
      --requirement requirements.txt --constraint constraints.txt && \
    python -m pip uninstall --yes --root-user-action=ignore rfc3987-syntax
# `docker compose exec` skips the entrypoint, so the commands in /opt/lab/bin switch to the clone's owner themselves.
RUN echo /lab >"$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/labkit.pth" && \
    printf '#!/usr/bin/env python\nfrom labkit.cli import main\nif __name__ == "__main__":\n    main()\n' >/usr/local/bin/labkit && \
    mkdir /opt/lab/bin && \
    for name in labkit papermill; do \
      printf '#!/bin/sh\nexec python -BP -m labkit.cli.lab_container --exec %s "$@"\n' $name >/opt/lab/bin/$name; \
    done && \
    chmod 755 /usr/local/bin/labkit /opt/lab/bin/*
ENV PATH=/opt/lab/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 SHELL=/bin/bash
# The entrypoint makes this a link to a folder on the volume.
ENV LABKIT_CLUSTERS_FOLDER=/tmp/labkit-clusters
WORKDIR /lab
# -B: the entrypoint starts as root, and must not leave root's files in the clone.
ENTRYPOINT ["python", "-BP", "-m", "labkit.cli.lab_container"]
