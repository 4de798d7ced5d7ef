from labkit.analysis.report.in_process import execute as execute
