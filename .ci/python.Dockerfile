# A stand-in for python:3.15-slim: this machine's Python in /usr/local, with pip and the service's packages.
ARG BASE
FROM ${BASE}
COPY local /usr/local
CMD ["python"]
