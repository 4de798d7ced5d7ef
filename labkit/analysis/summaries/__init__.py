"""Building blocks and renderers for the summary of a run, which is an `Answer` object.

Wording and warnings that several experiments share belong here. Each experiment assembles its own Answer in its
`summary.py`.

    paired_changes           changes between two arms, and the conclusion that their confidence intervals support
    read_load_summary        the parts that the summaries of all read loads share
    read_sentences           sentences on a move of reads to the replicas, for the main report and the labs
    caveats                  warnings about a measurement
    stale_replicas           warnings about replicas that served stale reads
    missing_metrics          the warning about nodes without resource metrics
    run_comparison           the summary of `labkit compare`
    explain_diagnosis        why a statement is slower on a replica, from EXPLAIN
    client_bound_throughput  throughput changes in imported runs that only reflect the offered load
    audit_summary            the result of a load's stored audits
    latency_changes          sentences on a change of latency between two arms
    load_comparison          the changes between a load before and a load after
    measures                 the names and units of key figures
    run_conditions           memory limits, cpusets, concurrent loads and omitted nodes
    run_warnings             the warnings of several runs, each listed once
    stalls                   periods in which no request succeeded
    line_wrapping            text wrapped to a terminal's width
    wide_tables              DataFrames split to fit a terminal
    plain_text, html         renderers for terminals, reports and notebooks
"""
