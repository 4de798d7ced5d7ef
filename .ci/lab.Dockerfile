# A stand-in for python:3.13-slim that already has the packages of the Dockerfile in the project's folder.
ARG BASE
FROM ${BASE}
COPY usr /usr
# Compile only the modules that labkit and Jupyter import: compiling all of them would take a minute.
RUN cd /usr/local/lib/python3.13/dist-packages && sed -i '1s|^#!.*python.*|#!/usr/bin/python|' bin/* && mv bin/* /usr/local/bin && \
    python -c 'import docker, faker, ipykernel.kernelapp, ipywidgets, jupyterlab.labapp, matplotlib.pyplot, nbconvert' && \
    python -c 'import pandas, papermill, pip._internal.commands.install, psycopg, pyarrow.parquet, pydantic.main, scipy.stats'
