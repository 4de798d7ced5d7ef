"""Connection URLs preserve every connection parameter and hide passwords in their repr."""

import pytest
from psycopg.conninfo import conninfo_to_dict

from labkit.clusters.providers.attach.node import AttachedNode
from labkit.clusters.url import Url


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "/run/Sockets"])
def test_url_round_trips_to_libpq_and_django_and_hides_the_password(host: str) -> None:
    given = {"host": host, "port": "5", "user": "a b", "password": "s3cr:@/%t", "dbname": "d/b", "options": "-c a=b"}
    url = Url.from_libpq_keywords(given)
    assert conninfo_to_dict(url) == given
    entry = url.django()
    assert [entry[key] for key in ("HOST", "PORT", "USER", "PASSWORD", "NAME")] == list(given.values())[:5]
    assert entry["OPTIONS"] == {"options": "-c a=b"}
    assert "s3cr" not in repr([url, url.sqlalchemy(), entry])


def test_attached_server_url_keeps_its_connection_options() -> None:
    url = AttachedNode("pg1", "host=127.0.0.1 dbname=shop sslmode=require sslpassword=s3cret").url
    assert conninfo_to_dict(url).items() >= {"dbname": "shop", "sslmode": "require", "sslpassword": "s3cret"}.items()
    assert "s3cret" not in repr(url)
