"""Import of requests that other tools measured: logs of pgbench, k6 and JMeter, or a DataFrame.

Each reader produces `RequestRecording` objects, which are split into rounds and stored as a run. Nothing runs on
servers, but the run is analysed and reported like an experiment's. A *side* is one of the variants that are compared,
such as "before" and "after"; it becomes an arm of the run.
"""
