ARG BASE=python:3.15-slim
FROM ${BASE}
RUN python -m pip install --quiet --no-cache-dir --root-user-action=ignore --disable-pip-version-check asyncpg httptools starlette uvicorn uvloop
COPY --chown=nobody:nogroup app.py /app/app.py
WORKDIR /app
USER nobody
CMD ["python", "-m", "uvicorn", "app:app", "--host=0.0.0.0", "--port=8080", "--no-access-log"]
