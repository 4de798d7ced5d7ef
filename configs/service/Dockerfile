# The HTTP service alone: no notebooks, no servers. docker-compose.yaml builds it from the project's folder.
#
# BASE is any image with Python 3.15 or later and pip. Packages that it has already, in the versions of constraints.txt,
# are not reinstalled. The others come from the index that its pip is configured to use.
ARG BASE=python:3.15-slim
FROM ${BASE}
ENV PYTHONPATH=/opt/labkit
CMD ["python", "-m", "labkit.loadgen.service", "/etc/labkit/service.json"]
WORKDIR /opt/labkit
COPY constraints.txt configs/service/requirements.txt ./
RUN python -m pip install --no-cache-dir --disable-pip-version-check --root-user-action=ignore \
      --requirement requirements.txt --constraint constraints.txt
COPY labkit labkit
# The file system is read-only at run time. COPY keeps the modes of a clone made with umask 077.
RUN python -m compileall -q labkit && chmod -R a+rX labkit
USER 10001:10001
