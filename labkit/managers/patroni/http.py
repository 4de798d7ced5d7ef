"""JSON requests to the local APIs of Patroni and etcd."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any


class HttpStatusError(Exception):
    """An HTTP response with an error status. `body` is its text."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"{status}: {body}")
        self.status, self.body = status, body


class NoHttpResponse(Exception):
    """The server did not respond, or not within the timeout."""


def request_json(
    port: int,
    path: str,
    content: object = None,
    *,
    method: str = "",
    headers: Mapping[str, str] | None = None,
    auth: tuple[str, str] | None = None,
    timeout_s: float = 2.0,
    tls_files: tuple[str, str] | None = None,
) -> Any:
    """Send a request to 127.0.0.1, and return the response as parsed JSON or else as text.

    `tls_files` are a certificate, which both sides present, and its key. Raises HttpStatusError, NoHttpResponse.
    """
    import requests  # This import is slow, and clusters without Patroni do not need it.

    with requests.Session() as session:
        session.trust_env = False  # Ignore proxies, which cannot reach this machine's loopback, and ~/.netrc.
        if tls_files:
            session.verify, session.cert = tls_files[0], tls_files
        try:
            response = session.request(
                method or ("GET" if content is None else "POST"),
                f"{'https' if tls_files else 'http'}://127.0.0.1:{port}{path}",
                json=content,
                headers=headers,
                auth=auth,
                timeout=timeout_s,
                allow_redirects=False,  # A redirect could send a password to another program.
            )
        except OSError as error:
            raise NoHttpResponse(str(_find_first_cause(error))) from error
    text = response.content.decode(errors="replace").strip()
    if response.status_code >= HTTPStatus.MULTIPLE_CHOICES:
        is_error_page = text.lower().startswith(("<!doctype", "<html"))  # It says no more than the reason phrase.
        raise HttpStatusError(response.status_code, response.reason if is_error_page else text)
    try:
        return response.json()
    except ValueError:
        return text


def _find_first_cause(error: BaseException) -> BaseException:
    """Return the socket's error, such as "Connection refused", which requests wraps in three lines about retries."""
    while type(error).__module__.startswith(("requests", "urllib3")) and error.__context__:
        error = error.__context__
    return error
