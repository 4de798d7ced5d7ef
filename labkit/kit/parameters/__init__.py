"""The parameter classes that load tests and experiments share. They can be checked without psycopg or docker."""
