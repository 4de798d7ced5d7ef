"""`labkit capture`: builds a pgbench workload from pg_stat_statements or from server logs.

server_catalogue.py and log_reader.py collect statements, and normalization.py groups those that differ only in their
constants. sql_analysis.py finds the column behind each constant, and value_sampling.py chooses values for it.
workload_builder.py separates reads from writes, and writes the scripts.
"""
