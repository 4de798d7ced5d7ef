"""`labkit capture`: builds a pgbench workload from pg_stat_statements or from server logs.

server_catalogue.py and log_reader.py collect statements, and normalization.py groups those that differ only in their
constants. classification.py separates reads from writes, sql_analysis.py finds the column behind each constant,
value_sampling.py chooses values for it, and workload_builder.py writes the scripts.
"""
