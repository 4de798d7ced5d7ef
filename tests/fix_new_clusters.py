"""Checks of what every new cluster offers: case folding, byte order, and a URL that can create tables."""

from __future__ import annotations

import psycopg

from labkit.clusters.node import Node

WORDS = ["a", "B", "_", "é", "Z", "Ё", "Я", "а", "ё"]
FOLDED = {
    "'Ольга' ILIKE 'ол%'": True,
    "lower('ЁЖ ÉCOLE')": "ёж école",
    "upper('ёж łódź')": "ЁЖ ŁÓDŹ",
    "initcap('ёЖИК éCOLE')": "Ёжик École",
    "'Ольга' ~* '^ОЛЬ'": True,
    r"'Ольга' ~ '^[[:upper:]]\w+$'": True,
}


def check_folds_case_and_sorts_bytes(node: Node) -> None:
    with node.connect() as connection:
        assert {text: next(connection.execute(f"SELECT {text}"))[0] for text in FOLDED} == FOLDED
        ordered = connection.execute("SELECT word FROM unnest(%s::text[]) word ORDER BY 1", [WORDS])
        assert [word for (word,) in ordered] == sorted(WORDS, key=str.encode)


def check_url_creates_tables(node: Node) -> None:
    with psycopg.connect(node.url) as connection:
        connection.execute("CREATE TABLE mine (id serial); CREATE INDEX ON mine (id); INSERT INTO mine DEFAULT VALUES")
        connection.execute("CREATE SCHEMA shop; CREATE TEMP TABLE shop_draft AS TABLE mine")
        assert connection.execute("TABLE shop_draft").fetchall() == [(1,)]
        connection.rollback()
